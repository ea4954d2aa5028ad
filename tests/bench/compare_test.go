package main

import (
	"math"
	"slices"
	"testing"
	"time"
)

func TestTwoBinariesAreComparedByTheirMedians(t *testing.T) {
	var all table
	for _, rate := range []float64{100, 300, 200} {
		all.add(nameBefore+", 1 node", "case", 0, outcome{Rate: rate, CPU: 10 * time.Microsecond}, nil)
	}
	for _, rate := range []float64{150, 1000, 100} {
		all.add(nameNow+", 1 node", "case", 0, outcome{Rate: rate, CPU: 5 * time.Microsecond}, nil)
	}
	all.add(nameNow+", 3 nodes", "case", 0, outcome{Rate: 1}, nil)
	want := comparison{name: "case", nodes: "1 node", rate: 0.75, cpu: 0.5, rounds: 3}
	if got := all.compare(); len(got) != 1 || got[0] != want {
		t.Fatalf("%+v, not %+v", got, want)
	}
}

func TestEachRoundHasAllBrokersAndTurnsTheOrderOfTheBinaries(t *testing.T) {
	var names []string
	for _, c := range (programs{covey: "now", before: "before", rounds: 2}).candidates() {
		names = append(names, c.name)
	}
	want := []string{"Mosquitto", "Covey before, 1 node", "Covey, 1 node", "Covey before, 3 nodes", "Covey, 3 nodes",
		"Mosquitto", "Covey, 1 node", "Covey before, 1 node", "Covey, 3 nodes", "Covey before, 3 nodes"}
	if len(names) != len(want) {
		t.Fatal(names)
	}
	for i := range want {
		if names[i] != want[i] {
			t.Fatal(names)
		}
	}
}

func TestAGoalIsMetOnlyOnTheRightSideOfItsBound(t *testing.T) {
	var all table
	all.add(nameMosquitto, caseDurable, 1, outcome{Rate: 100}, nil)
	all.add(nameNow+oneNode, caseDurable, 1, outcome{Rate: 200}, nil)
	all.add(nameNow+threeNodes, caseDurable, 1, outcome{Rate: 99}, nil)
	all.add(nameNow+threeNodes, caseKilled, 1, outcome{Max: 100 * time.Millisecond}, nil)
	all.add(nameNow+threeNodes, caseKilled, 1, outcome{Max: 100 * time.Millisecond}, nil)
	all.add(nameNow+threeNodes, caseKilled, 1, outcome{Max: 600 * time.Millisecond}, nil)
	all.add(nameNow+threeNodes, casePaused, 1, outcome{Max: 600 * time.Millisecond}, nil)
	var verdicts []bool
	for _, g := range all.goals(nameNow+oneNode, nameNow+threeNodes) {
		if !math.IsNaN(g.figure) {
			verdicts = append(verdicts, g.isMet())
		}
	}
	if !slices.Equal(verdicts, []bool{true, false, false, true}) {
		t.Fatal(verdicts)
	}
}

func TestPairsAreComparedWithinEachRound(t *testing.T) {
	var all table
	for _, pair := range [][2]time.Duration{{10, 9}, {40, 36}, {20, 10}} {
		all.add(nameBefore+oneNode, "case", 0, outcome{CPU: pair[0]}, nil)
		all.add(nameNow+oneNode, "case", 0, outcome{CPU: pair[1]}, nil)
	}
	if got := spread(all.pairedRatios("case", oneNode, cpu)); got != "0.90 (0.50 to 0.90)" {
		t.Fatal(got)
	}
}
