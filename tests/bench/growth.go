package main

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"
)

// Cases of -growth.
const (
	growthCores    = "cores"
	growthShards   = "shards"
	growthSessions = "sessions"
	growthBacklog  = "backlog"

	mebibyte = 1 << 20
)

// wide is the case qos1-durable with 64 sessions instead of 10, so that every shard gets messages.
var wide = load{name: caseDurable, qos: 1, lanes: 64, subscribers: 1, window: 16}

// sweep is a case that changes one quantity. Each step has a new cluster, so that it inherits nothing from the last one.
type sweep struct {
	name, title string
	axis        string // the quantity, with its unit
	steps       []float64
	nodes       []int
	memory      bool // adds a chart of resident memory to the picture
	// run measures one step. It returns a `skipped` if this machine cannot.
	run func(nodes int, step float64) (outcome, error)
}

// skipped says why a step was left out. That is not a failure.
type skipped struct{ error }

func (o options) sweeps(parent string) []sweep {
	return []sweep{{
		name: growthCores, title: "Durable QoS 1 by processor time: 64 sessions, 1,024 messages outstanding",
		axis: "CPU quota, cores", steps: []float64{0.5, 1, 2, 4}, nodes: []int{1},
		run: func(nodes int, cores float64) (outcome, error) { return o.confined(parent, nodes, cores) },
	}, {
		name: growthShards, title: "Durable QoS 1 by shards: 64 sessions, 1,024 messages outstanding",
		axis: "shards", steps: []float64{1, 2, 4, 8, 16}, nodes: []int{1, 3},
		run: func(nodes int, shards float64) (outcome, error) {
			return o.steady(parent, o.programs.startWith(nodes, fmt.Sprint("shards: ", shards)), wide)
		},
	}, {
		name: growthSessions, title: "Durable QoS 1 by sessions: 10 publishers, 160 messages outstanding",
		axis: "connected sessions", steps: []float64{10, 100, 1000, 10_000}, nodes: []int{1, 3}, memory: true,
		run: func(nodes int, sessions float64) (outcome, error) {
			l := load{name: caseDurable, qos: 1, lanes: 10, topics: int(sessions) / 10, subscribers: 1, window: 16}
			return o.steady(parent, o.programs.startCovey(nodes), l)
		},
	}}
}

// measureGrowth runs the cases of -growth, and returns their failures.
func (o options) measureGrowth(parent string) ([]string, error) {
	if o.programs.covey == "" {
		return nil, errors.New("-growth needs -covey")
	}
	if o.backlog <= 0 || o.backlog > mostBacklog || o.backlog%backlogSessions != 0 {
		return nil, fmt.Errorf("-backlog must be a multiple of %d, from %[1]d to %d", backlogSessions, mostBacklog)
	}
	if err := os.MkdirAll(o.growth, 0o755); err != nil {
		return nil, err
	}
	var all table
	for _, s := range o.sweeps(parent) {
		if o.cases.MatchString(s.name) {
			all.fail(s.name, s.measure(&all, o.growth))
		}
	}
	if o.cases.MatchString(growthBacklog) {
		all.fail(growthBacklog, o.measureBacklog(&all, parent))
	}
	return all.failures, nil
}

// confined measures a cluster that has the processor time of so many cores.
func (o options) confined(parent string, nodes int, cores float64) (outcome, error) {
	if cores > float64(runtime.NumCPU()) {
		return outcome{}, skipped{fmt.Errorf("this program may use only %d", runtime.NumCPU())}
	}
	group, err := newCgroup(cores)
	if err != nil {
		return outcome{}, skipped{fmt.Errorf("no cgroup can be made: %w", err)}
	}
	o.programs.cgroup = group
	result, err := o.steady(parent, o.programs.startCovey(nodes), wide)
	return result, errors.Join(err, group.remove())
}

// steady runs a load against a new cluster. Unlike `accounted`, it counts processor time only after the warm-up: to open
// thousands of sessions takes more of it than the messages do.
func (o options) steady(parent string, start starter, l load) (result outcome, err error) {
	stopped := withDisposable(parent, start, func(b *running) {
		var before, after time.Duration
		var resident int64
		var errs [4]error
		result, errs[0] = l.runBeside(b, o.duration, func() {
			before, errs[1] = b.cpu()
			time.Sleep(o.duration)
			after, errs[2] = b.cpu()
			resident, errs[3] = b.resident()
		})
		if result.Rate > 0 {
			result.CPU = time.Duration(float64(after-before) / (result.Rate * o.duration.Seconds()))
		}
		result.Resident, err = resident, errors.Join(errs[:]...)
	})
	return result, errors.Join(err, stopped)
}

// withDisposable is withBroker, but kills the brokers at the end. Three that stop in order spend 5 s on handing their
// leaderships to each other, which is longer than a step takes.
func withDisposable(parent string, start starter, use func(*running)) error {
	return withBroker(parent, start, func(b *running) {
		use(b)
		// The id of a broker that has ended may belong to another process by now.
		if _, err := b.cpu(); err != nil {
			return
		}
		for _, pid := range b.pids {
			_ = kill(pid)
		}
	})
}

// measure runs all steps, prints their table and draws them. A step that has failed is in the table, but gets no point.
func (s sweep) measure(all *table, directory string) error {
	fmt.Printf("### %s\n\n%s.\n\n", s.name, s.title)
	var lines, remarks []string
	var drawn []float64
	charts := []chart{{yLabel: "deliveries a second"}, {yLabel: "CPU per delivery, all nodes, µs"}, {yLabel: "resident memory, all nodes, MiB"}}
	for _, nodes := range s.nodes {
		name, curves := nodesName(nodes), make([][]point, len(charts))
		for _, step := range s.steps {
			result, err := s.run(nodes, step)
			if errors.As(err, &skipped{}) {
				remarks = append(remarks, fmt.Sprintf("Skipped %s %s: %v.", grouped(step), s.name, err))
				continue
			}
			r := all.add(fmt.Sprintf("%s, %s, %s", nameNow, name, grouped(step)), s.name, 1, result, err)
			memory := float64(result.Resident) / mebibyte
			lines = append(lines, fmt.Sprintf("| %d | %s | %.0f | %s | %s | %s | %.2f | %.0f | %s |", nodes, grouped(step), result.Rate,
				short(result.P50), short(result.P99), short(result.CPU), coreUsed(result)/100, memory, r.note))
			if r.failed || result.Lost > 0 {
				continue
			}
			drawn = append(drawn, step)
			for n, y := range []float64{result.Rate, result.CPU.Seconds() * 1e6, memory} {
				curves[n] = append(curves[n], point{step, y})
			}
		}
		for n := range charts {
			charts[n].curves = append(charts[n].curves, curve{name, curves[n]})
		}
	}
	s.print(lines, remarks)
	if len(drawn) == 0 {
		return nil
	}
	for n := range charts {
		charts[n].xLabel, charts[n].steps = s.axis+" (logarithmic)", slices.Compact(slices.Sorted(slices.Values(drawn)))
	}
	if !s.memory {
		charts = charts[:2]
	}
	return draw(directory, s.name, s.title, charts...)
}

func (s sweep) print(lines, remarks []string) {
	if len(lines) > 0 {
		fmt.Printf("| nodes | %s | a second | p50 | p99 | broker CPU each | cores used | resident, all nodes, MiB | arrived |\n", s.name)
		fmt.Printf("|---:|---:|---:|---:|---:|---:|---:|---:|---|\n%s\n\n", strings.Join(lines, "\n"))
	}
	for _, remark := range remarks {
		fmt.Printf("%s\n\n", remark)
	}
}

func nodesName(nodes int) string {
	if nodes == 1 {
		return "1 node"
	}
	return fmt.Sprintf("%d nodes", nodes)
}
