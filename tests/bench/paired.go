package main

import (
	"errors"
	"fmt"
	"slices"
)

// measurePaired loads the present and the earlier binary at the same time. The speed of a virtual machine changes by half from
// one second to the next, and that changes both figures of a pair alike.
func (o options) measurePaired(directory string) ([]string, error) {
	if o.programs.covey == "" || o.programs.before == "" {
		return nil, errors.New("-paired needs -covey and -before")
	}
	var all table
	for round := range max(o.programs.rounds, 1) {
		for _, nodes := range []int{1, 3} {
			pair := o.programs.binaries(nodes, round%2 == 1)
			if !o.only.MatchString(pair[0].name) && !o.only.MatchString(pair[1].name) {
				continue
			}
			all.fail(pair[0].name, withBroker(directory, pair[0].start, func(first *running) {
				all.fail(pair[1].name, withBroker(directory, pair[1].start, func(second *running) {
					o.measurePair(&all, pair, [2]*running{first, second})
				}))
			}))
		}
	}
	all.printPairs()
	return all.failures, nil
}

func (o options) measurePair(all *table, pair []candidate, brokers [2]*running) {
	for _, s := range scenarios {
		// Two such storms would need more sockets than many systems allow a process.
		if !o.selects(s) || s.name == caseStormDurable {
			continue
		}
		var results [2]outcome
		// A failure counts for both, so that the rounds stay in pairs.
		_, err := together(len(brokers), func(n int) (err error) {
			results[n], err = brokers[n].accounted(func() (outcome, error) { return s.run(brokers[n], o.duration) })
			return err
		})
		for n, result := range results {
			all.add(pair[n].name, s.name, s.qos, result, err)
		}
	}
}

// pairedRatios returns the figure of the present binary relative to that of the earlier one, for each round.
func (t *table) pairedRatios(name, nodes string, of func(outcome) float64) []float64 {
	ratios := t.figures(name, nameNow+nodes, of)
	for round, before := range t.figures(name, nameBefore+nodes, of) {
		ratios[round] /= before
	}
	return ratios
}

func (t *table) printPairs() {
	fmt.Print("### broker CPU each, now to before: median (lowest to highest)\n\n| case | 1 node | 3 nodes |\n|---|---:|---:|\n")
	for _, name := range t.cases {
		fmt.Printf("| %s | %s | %s |\n", name, spread(t.pairedRatios(name, oneNode, cpu)), spread(t.pairedRatios(name, threeNodes, cpu)))
	}
}

func spread(values []float64) string {
	if len(values) == 0 {
		return ""
	}
	return fmt.Sprintf("%.2f (%.2f to %.2f)", median(values), slices.Min(values), slices.Max(values))
}
