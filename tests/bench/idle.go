package main

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"
)

// idleTime is the time over which CPU time is measured while the connections are idle.
const idleTime = 4 * time.Second

// memoryAfter is the time from the last CONNECT to the reading of the memory.
const memoryAfter = 4 * time.Second

// checkpointsAfter is the time from the last CONNECT until Covey has written its checkpoints and purged its log.
const checkpointsAfter = 18 * time.Second

// mostConnects bounds a case, so that ports do not run out.
const mostConnects = 10_000

// connects is a case in which several workers connect and disconnect, each time with a new client id.
type connects struct {
	name    string
	workers int
	durable bool // whether each client opens a durable session and subscribes
}

// run ends when the time has passed or mostConnects connections were made.
func (c connects) run(b *running, duration time.Duration) (outcome, error) {
	var taken atomic.Int64
	latencies, start := make([][]int64, c.workers), time.Now()
	took, err := together(c.workers, func(w int) error {
		for taken.Add(1) <= mostConnects && time.Since(start) < duration {
			took, err := c.once(b, w, len(latencies[w]))
			if err != nil {
				return err
			}
			latencies[w] = append(latencies[w], int64(took))
		}
		return nil
	})
	all := slices.Concat(latencies...)
	o := counted(len(all), took)
	o.note(all)
	return o, err
}

// once returns the time from the start of the TCP connection to the last answer.
func (c connects) once(b *running, w, n int) (time.Duration, error) {
	start, id := time.Now(), fmt.Sprintf("%s-%d-%d", c.name, w, n)
	client, err := dial(b.address(w+n), fmt.Sprintf("127.0.%d.%d", c.workers, w+1), id, !c.durable, b.who)
	if err != nil {
		return 0, err
	}
	if c.durable {
		err = client.subscribe("bench/sessions/"+id, 1)
	}
	took := time.Since(start)
	return took, errors.Join(err, client.disconnect())
}

// idle returns the growth of the broker's resident memory per connection in bytes, summed over its processes, and the
// CPU usage while all connections are idle, in cores.
func idle(b *running, connections int) (memory, share float64, err error) {
	time.Sleep(time.Second)
	before, err := b.resident()
	if err != nil {
		return 0, 0, err
	}
	clients := make([]*client, 0, connections)
	defer func() {
		for _, c := range clients {
			_ = c.disconnect()
		}
	}()
	for n := range connections {
		c, err := dial(b.address(n), "127.0.0.1", fmt.Sprintf("idle-%d", n), true, b.who)
		if err != nil {
			return 0, 0, err
		}
		clients = append(clients, c)
	}
	time.Sleep(memoryAfter)
	after, err := b.resident()
	if err != nil {
		return 0, 0, err
	}
	if b.name == nameNow {
		time.Sleep(checkpointsAfter - memoryAfter)
	}
	cpu, err := b.cpu()
	if err != nil {
		return 0, 0, err
	}
	time.Sleep(idleTime)
	cpuAfter, err := b.cpu()
	return float64(after-before) / float64(connections), (cpuAfter - cpu).Seconds() / idleTime.Seconds(), err
}
