// Command bench measures brokers one after the other on loopback: Mosquitto, NATS with JetStream, rumqttd, the minimal broker and Covey.
// It prints Markdown tables, each rate with its ratio to Mosquitto in the same run. It exits with status 1 if a broker
// lost a message that it acknowledged, because its numbers are then meaningless. With -growth it measures only Covey:
// how it grows with cores, shards, sessions and a backlog.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"time"
)

type options struct {
	programs    programs
	directory   string
	duration    time.Duration
	connections int
	only        *regexp.Regexp
	cases       *regexp.Regexp
	kills       int
	pauses      int
	faultNodes  int
	growth      string // directory for the pictures; empty unless growth is measured
	backlog     int
	paired      bool
}

func main() {
	// Pdeathsig (see launch) kills a child when the thread that started it ends.
	runtime.LockOSThread()
	var o options
	flag.StringVar(&o.programs.mosquitto, "mosquitto", "mosquitto", "Mosquitto's `binary`")
	flag.StringVar(&o.programs.nats, "nats", "", "nats-server's `binary`; empty: NATS is not measured")
	flag.StringVar(&o.programs.rumqttd, "rumqttd", "", "`binary` of tests/peers/rumqttd; empty: rumqttd is not measured")
	flag.StringVar(&o.programs.minimal, "minimal", "", "`binary` of tests/minimal; empty: the minimal broker is not measured")
	flag.StringVar(&o.programs.covey, "covey", "", "Covey's `binary`; empty: Covey is not measured")
	flag.StringVar(&o.programs.before, "before", "", "an earlier `binary` of Covey, to compare with")
	flag.IntVar(&o.programs.rounds, "rounds", 1, "how `often` each broker is measured; comparisons take the medians")
	flag.BoolVar(&o.paired, "paired", false, "load Covey and the binary of -before at the same time, and compare only their processor time")
	flag.BoolVar(&o.programs.tls, "tls", false, "compare one node of Covey over TCP and over TLS")
	flag.StringVar(&o.directory, "dir", "", "`directory` for the brokers' data, on the disk to be measured")
	flag.DurationVar(&o.duration, "duration", 3*time.Second, "`time` of each case, after half a second of warm-up")
	flag.IntVar(&o.connections, "connections", 2000, "`number` of idle connections whose memory is measured")
	flag.IntVar(&o.kills, "kills", 0, "how `often` a node of Covey is killed")
	flag.IntVar(&o.pauses, "pauses", 0, "how `often` a node of Covey is paused for 10 s")
	flag.IntVar(&o.faultNodes, "fault-nodes", 3, "`number` of nodes for -kills and -pauses; the goals are those of three")
	flag.StringVar(&o.growth, "growth", "", "measure only Covey, once, in the cases cores, shards, sessions and backlog, and draw them into this `directory`")
	flag.IntVar(&o.backlog, "backlog", 1_000_000, "`number` of messages that the case backlog of -growth queues")
	flag.BoolVar(&pinned, "pin", false, "run the brokers on core 0 and the clients on core 1")
	o.only, o.cases = pattern("only", "measure only brokers whose name matches this `expression`"),
		pattern("cases", "run only cases whose name matches this `expression`")
	flag.Parse()
	if err := pinClients(); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
	if o.programs.before != "" {
		// Brokers are started in a directory of their own.
		before, err := filepath.Abs(o.programs.before)
		if err != nil {
			fmt.Fprintln(os.Stderr, "bench:", err)
			os.Exit(1)
		}
		o.programs.before = before
	}
	failures, err := o.run()
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
	for _, failure := range failures {
		fmt.Fprintln(os.Stderr, "bench:", failure)
	}
	if len(failures) > 0 {
		os.Exit(1)
	}
}

// pattern defines an option that is a regular expression. Its default matches everything.
func pattern(name, usage string) *regexp.Regexp {
	expression := regexp.MustCompile("")
	flag.Func(name, usage, func(text string) error { return expression.UnmarshalText([]byte(text)) })
	return expression
}

func (o options) run() ([]string, error) {
	directory, err := os.MkdirTemp(o.directory, "covey-bench-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(directory)
	if err := describe(directory); err != nil {
		return nil, err
	}
	if o.growth != "" {
		return o.measureGrowth(directory)
	}
	if o.paired {
		return o.measurePaired(directory)
	}
	var all table
	for _, candidate := range o.programs.candidates() {
		if !o.only.MatchString(candidate.name) {
			continue
		}
		fmt.Fprintln(os.Stderr, "bench:", candidate.name)
		if err := withBroker(directory, candidate.start, func(b *running) { o.measure(&all, candidate.name, b) }); err != nil {
			all.failures = append(all.failures, fmt.Sprintf("%s: %v", candidate.name, err))
		}
	}
	if err := o.measureFaults(&all, directory); err != nil {
		all.failures = append(all.failures, err.Error())
	}
	all.print()
	all.printGoals()
	if o.programs.tls {
		all.printTransports()
	}
	if o.programs.before != "" {
		printComparisons(all.compare())
	}
	return all.failures, nil
}

// withBroker starts a broker in a new directory, uses it and stops it.
func withBroker(parent string, start starter, use func(*running)) error {
	directory, err := os.MkdirTemp(parent, "broker-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(directory)
	port, err := freePort()
	if err != nil {
		return err
	}
	b, err := start(directory, port)
	if err != nil {
		return err
	}
	use(b)
	return b.stop()
}

// selects returns whether a case is to run. The drain needs the messages of the fill.
func (o options) selects(s scenario) bool {
	return o.cases.MatchString(s.name) || (s.name == caseFill && o.cases.MatchString(caseDrain))
}

func (o options) measure(all *table, broker string, b *running) {
	if (o.cases.MatchString(caseMemory) || o.cases.MatchString(caseIdle)) && b.name != nameMinimal {
		memory, share, err := idle(b, o.connections)
		all.add(broker, caseMemory, 0, outcome{Rate: memory / 1024}, err)
		all.add(broker, caseIdle, 0, outcome{Rate: share * 100}, err)
	}
	for _, s := range scenarios {
		if !o.selects(s) || !s.suits(broker) {
			continue
		}
		if s.name == caseFleet {
			all.fail(broker+", "+s.name, offlineFleet.prepare(b))
		}
		result, err := b.accounted(func() (outcome, error) { return s.run(b, o.duration) })
		all.add(broker, s.name, s.qos, result, err)
	}
}

// accounted runs a case and adds the broker's CPU time and fsyncs to its result.
func (b *running) accounted(run func() (outcome, error)) (outcome, error) {
	cpu, err := b.cpu()
	if err != nil {
		return outcome{}, err
	}
	count, seconds, err := b.fsyncs()
	if err != nil {
		return outcome{}, err
	}
	result, failure := run()
	cpuAfter, err := b.cpu()
	if err != nil {
		return result, err
	}
	countAfter, secondsAfter, err := b.fsyncs()
	if result.Delivered > 0 {
		result.CPU = (cpuAfter - cpu) / time.Duration(result.Delivered)
	}
	result.Fsyncs = countAfter - count
	if result.Fsyncs > 0 {
		result.FsyncMean = time.Duration((secondsAfter - seconds) / result.Fsyncs * float64(time.Second))
	}
	return result, cmp.Or(failure, err)
}

// describe prints the number of cores, the load average, and the duration of an fsync on the disk.
func describe(directory string) error {
	average, err := os.ReadFile("/proc/loadavg")
	if err != nil {
		return err
	}
	file, err := os.Create(filepath.Join(directory, "sync"))
	if err != nil {
		return err
	}
	defer file.Close()
	block := make([]byte, 4096)
	var took []int64
	for range 200 {
		if _, err := file.Write(block); err != nil {
			return err
		}
		start := time.Now()
		if err := file.Sync(); err != nil {
			return err
		}
		took = append(took, int64(time.Since(start)))
	}
	var syncs outcome
	syncs.note(took)
	cores := fmt.Sprintf("%d cores", runtime.NumCPU())
	if pinned {
		cores = "One core for the brokers and one for the clients"
	}
	fmt.Printf("%s, load average %s before; an fsync of 4 KiB takes %s (p50), %s (p99).\n\n", cores,
		strings.Join(strings.Fields(string(average))[:3], " "), short(syncs.P50), short(syncs.P99))
	return nil
}
