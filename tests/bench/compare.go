package main

import (
	"fmt"
	"math"
	"slices"
	"strings"
)

// comparison has, for one case and number of nodes, the medians over all rounds of the present binary relative to the
// earlier one.
type comparison struct {
	name, nodes string
	rate, cpu   float64 // 1 is unchanged; cpu is NaN for cases without it
	rounds      int
}

// compare returns a comparison for each case that both binaries ran.
func (t *table) compare() []comparison {
	var all []comparison
	for _, name := range t.cases {
		for _, nodes := range []string{oneNode, threeNodes} {
			ratio := func(of func(outcome) float64) float64 {
				return t.median(name, nameNow+nodes, of) / t.median(name, nameBefore+nodes, of)
			}
			rounds := len(t.figures(name, nameNow+nodes, rate))
			if c := (comparison{name, strings.TrimPrefix(nodes, ", "), ratio(rate), ratio(cpu), rounds}); !math.IsNaN(c.rate) {
				all = append(all, c)
			}
		}
	}
	return all
}

// figures returns a figure of each round in which the broker ran the case.
func (t *table) figures(name, broker string, of func(outcome) float64) []float64 {
	var all []float64
	for _, r := range t.rows[name] {
		if r.broker == broker && !r.failed {
			all = append(all, of(r.result))
		}
	}
	return all
}

// median returns the median of the figures; NaN if there is none.
func (t *table) median(name, broker string, of func(outcome) float64) float64 {
	return median(t.figures(name, broker, of))
}

func median(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(values))
	middle := len(sorted) / 2
	if len(sorted)%2 == 0 {
		return (sorted[middle-1] + sorted[middle]) / 2
	}
	return sorted[middle]
}

func printComparisons(all []comparison) {
	fmt.Printf("### now to before, medians\n\n| case | nodes | rounds | a second, value | broker CPU each |\n|---|---|---:|---:|---:|\n")
	for _, c := range all {
		cpu := ""
		if c.cpu > 0 {
			cpu = fmt.Sprintf("%.2f", c.cpu)
		}
		fmt.Printf("| %s | %s | %d | %.2f | %s |\n", c.name, c.nodes, c.rounds, c.rate, cpu)
	}
	fmt.Println()
}
