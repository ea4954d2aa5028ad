package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"
)

const (
	caseKilled = "longest wait when a node is killed"
	casePaused = "longest wait when a node is paused for 10 s"
	// Raft groups of a cluster with default settings.
	groups = 10
	pause  = 10 * time.Second
	// Time after a kill for which the clients go on.
	afterKill = 2 * time.Second
)

// outage does `fault` to the node that leads the most groups, while durable messages go through the others. There are
// enough sessions for every shard. A transient session on that node subscribes to all of the messages.
func outage(b *running, duration time.Duration, fault func(pid int) error) (outcome, error) {
	led, err := b.leaderships()
	if err != nil {
		return outcome{}, err
	}
	victim := slices.Index(led, slices.Max(led))
	watcher, err := transientSubscriber(b.addresses[victim], b.who)
	if err != nil {
		return outcome{}, err
	}
	defer watcher.conn.Close()
	others := *b
	others.addresses = slices.Delete(slices.Clone(b.addresses), victim, victim+1)
	l := load{name: "outage", qos: 1, lanes: 32, subscribers: 1, window: 16, rate: 1000, patience: pause}
	var failure error
	result, err := l.runBeside(&others, duration, func() { failure = fault(b.pids[victim]) })
	// A publisher without its acknowledgements stops sending, which the latency of the deliveries does not show.
	result.Max = max(result.Max, result.MaxAck)
	return result, errors.Join(err, failure)
}

// transientSubscriber returns a client that takes all messages of the loads at QoS 1, until its connection ends.
func transientSubscriber(address string, who account) (*client, error) {
	c, err := dial(address, "127.0.0.1", "watcher", true, who)
	if err != nil {
		return nil, err
	}
	if err := c.subscribe("bench/#", 1); err != nil {
		return nil, errors.Join(err, c.conn.Close())
	}
	go func() {
		for {
			if _, err := c.receive(); err != nil {
				return
			}
		}
	}()
	return c, nil
}

// leaderships returns the number of groups that each node leads, once the metrics show a leader for all.
func (b *running) leaderships() ([]float64, error) {
	for deadline := time.Now().Add(startTimeout); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		if led, err := b.metric("mqtt_broker_raft_is_leader"); err != nil || sum(led) >= groups {
			return led, err
		}
	}
	return nil, errors.New("some groups have no leader")
}

func kill(pid int) error { return syscall.Kill(pid, syscall.SIGKILL) }

func suspend(pid int) error {
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		return err
	}
	time.Sleep(pause)
	return syscall.Kill(pid, syscall.SIGCONT)
}

// measureFaults kills or pauses a node of a new cluster each time, since `covey local` waits longer before each restart.
func (o options) measureFaults(all *table, parent string) error {
	faults := []struct {
		name     string
		count    int
		duration time.Duration
		fault    func(int) error
	}{{caseKilled, o.kills, afterKill, kill}, {casePaused, o.pauses, pause + afterKill, suspend}}
	for _, f := range faults {
		for range f.count {
			err := withBroker(parent, o.programs.startCovey(o.faultNodes), func(b *running) {
				result, err := outage(b, f.duration, f.fault)
				fmt.Fprintf(os.Stderr, "bench: %s: %s\n", f.name, short(result.Max))
				all.add(fmt.Sprintf("%s, %d nodes", nameNow, o.faultNodes), f.name, 1, result, err)
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}
