package main

import (
	"fmt"
	"math"
	"slices"
	"time"
)

// goal is a figure of Covey with its bound. Most figures are ratios to another broker of the same run.
type goal struct {
	text   string
	figure float64 // NaN if a broker or a case was not measured
	bound  float64
	atMost bool
}

func (g goal) isMet() bool { return g.figure == g.bound || (g.figure < g.bound) == g.atMost }

func rate(o outcome) float64     { return o.Rate }
func cpu(o outcome) float64      { return float64(o.CPU) }
func p50(o outcome) float64      { return milliseconds(o.P50) }
func p99(o outcome) float64      { return milliseconds(o.P99) }
func longest(o outcome) float64  { return o.Max.Seconds() }
func fsync(o outcome) float64    { return milliseconds(o.FsyncMean) }
func coreUsed(o outcome) float64 { return 100 * o.Rate * o.CPU.Seconds() }

func milliseconds(d time.Duration) float64 { return d.Seconds() * 1000 }

// goals returns the goals of docs/performance.md, with the figures of these brokers of one node and of three.
func (t *table) goals(one, three string) []goal {
	const natsThree = nameNats + threeNodes
	ratio := func(name string, of func(outcome) float64, broker, other string) float64 {
		return t.median(name, broker, of) / t.median(name, other, of)
	}
	beyondFsyncs := func(name, broker string, fsyncs float64) float64 {
		return t.median(name, broker, p50) - fsyncs*t.median(name, broker, fsync)
	}
	worst := func(name string) float64 {
		return slices.Max(append(t.figures(name, three, longest), t.median(name, three, longest)))
	}
	atLeast := func(text string, figure, bound float64) goal { return goal{text, figure, bound, false} }
	atMost := func(text string, figure, bound float64) goal { return goal{text, figure, bound, true} }
	return []goal{
		atLeast("durable QoS 1, one node: rate to Mosquitto", ratio(caseDurable, rate, one, nameMosquitto), 2),
		atMost("durable QoS 1, one node: CPU to before", ratio(caseDurable, cpu, one, nameBefore+oneNode), 0.45),
		atLeast("durable QoS 1, three nodes: rate to Mosquitto", ratio(caseDurable, rate, three, nameMosquitto), 1),
		atLeast("durable QoS 1, three nodes: rate to NATS", ratio(caseDurable, rate, three, natsThree), 3.5),
		atMost("durable QoS 1, three nodes: CPU to before", ratio(caseDurable, cpu, three, nameBefore+threeNodes), 0.35),
		atMost("one message, one node: ms beyond an fsync", beyondFsyncs(caseSingle, one, 1), 0.12),
		atMost("one message, three nodes: ms beyond an fsync", beyondFsyncs(caseSingle, three, 1), 0.3),
		atMost("durable at 1,000/s, three nodes: p50 to NATS", ratio(caseDurablePaced, p50, three, natsThree), 0.2),
		atMost("durable at 1,000/s, three nodes: % of a core", t.median(caseDurablePaced, three, coreUsed), 30),
		atLeast("durable QoS 2, one node: rate to QoS 1", t.median(caseQos2, one, rate)/t.median(caseDurable, one, rate), 0.5),
		atLeast("durable QoS 2, three nodes: rate to QoS 1", t.median(caseQos2, three, rate)/t.median(caseDurable, three, rate), 0.5),
		atLeast("transient QoS 1: rate to rumqttd", ratio(caseTransient, rate, one, nameRumqttd), 1),
		atLeast("QoS 1 fan-out: rate to rumqttd", ratio(caseQos1FanOut, rate, one, nameRumqttd), 1),
		atLeast("QoS 0 fan-in: rate to rumqttd", ratio(caseFanIn, rate, one, nameRumqttd), 1),
		atMost("QoS 0 fan-out: CPU to rumqttd", ratio(caseFanOut, cpu, one, nameRumqttd), 1.2),
		atLeast("QoS 0 fan-out: rate to the fastest other", min(ratio(caseFanOut, rate, one, nameRumqttd),
			ratio(caseFanOut, rate, one, nameNats+oneNode), ratio(caseFanOut, rate, one, nameMosquitto)), 1),
		atMost("transient at 1,000/s: p99 to rumqttd", ratio(caseTransientPaced, p99, one, nameRumqttd), 1),
		atLeast("offline, three nodes: rate in to NATS", ratio(caseFill, rate, three, natsThree), 0.7),
		atLeast("offline, three nodes: rate out to NATS", ratio(caseDrain, rate, three, natsThree), 5),
		atLeast("offline, one node: rate in to NATS", ratio(caseFill, rate, one, nameNats+oneNode), 0.7),
		atMost("durable SUBSCRIBE, three nodes: ms beyond two fsyncs", beyondFsyncs(caseSubscribe, three, 2), 1.5),
		atLeast("retained, three nodes: rate to Mosquitto", ratio(caseRetained, rate, three, nameMosquitto), 1),
		atLeast("new sessions, one node: rate to Mosquitto", ratio(caseSessions, rate, one, nameMosquitto), 0.6),
		atLeast("new sessions, three nodes: rate to before", ratio(caseSessions, rate, three, nameBefore+threeNodes), 6),
		atLeast("64 CONNECTs at a time, one node: rate to Mosquitto", ratio(caseConnects, rate, one, nameMosquitto), 1),
		atLeast("one CONNECT at a time, one node: rate to Mosquitto", ratio(caseConnect, rate, one, nameMosquitto), 0.6),
		atLeast("64 CONNECTs at a time, three nodes: rate to Mosquitto", ratio(caseConnects, rate, three, nameMosquitto), 0.6),
		atLeast("one CONNECT at a time, three nodes: rate to Mosquitto", ratio(caseConnect, rate, three, nameMosquitto), 0.4),
		atMost("idle, three nodes: % of a core", t.median(caseIdle, three, rate), 2),
		atMost("idle connection, one node: KiB", t.median(caseMemory, one, rate), 4),
		atMost("a node is killed: longest wait, s", worst(caseKilled), 0.5),
		atMost("a node is paused: longest wait, s", worst(casePaused), 1),
	}
}

// verdict returns the figure, and whether it meets the bound; nothing if it was not measured.
func (g goal) verdict() string {
	switch {
	case math.IsNaN(g.figure):
		return ""
	case g.isMet():
		return fmt.Sprintf("%.2f, met", g.figure)
	default:
		return fmt.Sprintf("%.2f, **missed**", g.figure)
	}
}

// printGoals prints the goals for which Covey or the minimal broker has a figure.
func (t *table) printGoals() {
	fmt.Printf("### goals, medians\n\n| goal | bound | Covey | minimal | minimal, two disks |\n|---|---:|---|---|---|\n")
	minimal, majority := t.goals(nameMinimal+oneNode, nameMinimal+threeNodes), t.goals("", nameMinimal+twoDisks)
	for n, g := range t.goals(nameNow+oneNode, nameNow+threeNodes) {
		sign := "≥"
		if g.atMost {
			sign = "≤"
		}
		if g.verdict()+minimal[n].verdict() != "" {
			fmt.Printf("| %s | %s %g | %s | %s | %s |\n", g.text, sign, g.bound, g.verdict(), minimal[n].verdict(), majority[n].verdict())
		}
	}
	fmt.Println()
}
