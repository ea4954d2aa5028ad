package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

// Cases in which clients wait for the answers of the broker, and nobody receives meanwhile.

const (
	// Covey's Receive Maximum, and so the most that one client may have unacknowledged.
	offlineWindow  = 64
	retainedWindow = 50
	mostRetained   = 50_000
	// NATS allows a session 65,535 divided by mostInflight subscriptions.
	mostFilters = 250
)

// queues are durable sessions whose clients are away while messages for them are published.
type queues struct {
	sessions int
	messages int  // for each session
	random   bool // fills payloads with random bytes instead of zeros, so that a store cannot compress them
}

var offline = queues{sessions: 10, messages: 10_000}

// together runs `work` for each number below `count` at the same time, and returns how long all of it took.
func together(count int, work func(n int) error) (time.Duration, error) {
	var all sync.WaitGroup
	errs, start := make([]error, count), time.Now()
	for n := range count {
		all.Go(func() { errs[n] = work(n) })
	}
	all.Wait()
	return time.Since(start), errors.Join(errs...)
}

// pipeline publishes numbered messages at QoS 1, `window` at a time, while `more` wants another one. It returns their number.
func pipeline(c *client, flags byte, window int, random bool, topic func(n int) string, more func(n int) bool) (int, error) {
	payload, sent := make([]byte, payloadSize), 0
	for acknowledged := 0; ; acknowledged++ {
		for ; sent-acknowledged < window && more(sent); sent++ {
			binary.BigEndian.PutUint64(payload, uint64(sent))
			for at := 8; random && at < payloadSize; at += 8 {
				binary.BigEndian.PutUint64(payload[at:], rand.Uint64())
			}
			if err := c.publish(topic(sent), flags, uint16(sent%60_000+1), payload); err != nil {
				return acknowledged, err
			}
		}
		if acknowledged == sent {
			return sent, nil
		}
		if err := c.flushIfIdle(); err != nil {
			return acknowledged, err
		}
		_ = c.conn.SetReadDeadline(time.Now().Add(connectTimeout))
		if kind, _, _, err := c.read(); err != nil || kind != typePuback {
			return acknowledged, fmt.Errorf("a PUBLISH was answered with packet type %d: %w", kind, err)
		}
	}
}

func offlineTopic(n int) string { return fmt.Sprintf("bench/offline/%d", n) }

func offlineSession(b *running, n int) (*client, error) {
	return dial(b.address(n+1), "127.0.0.1", fmt.Sprintf("offline-%d", n), false, b.who)
}

// fill opens the sessions, lets their clients leave, and publishes to them.
func (q queues) fill(b *running, _ time.Duration) (outcome, error) {
	publishers := make([]*client, q.sessions)
	for n := range publishers {
		c, err := offlineSession(b, n)
		if err != nil {
			return outcome{}, err
		}
		if err := errors.Join(c.subscribe(offlineTopic(n), 1), c.disconnect()); err != nil {
			return outcome{}, err
		}
		if publishers[n], err = dial(b.address(n), "127.0.0.1", fmt.Sprintf("offline-pub-%d", n), true, b.who); err != nil {
			return outcome{}, err
		}
		defer publishers[n].socket.Close()
		publishers[n].grow()
	}
	took, err := together(q.sessions, func(n int) error {
		topic := offlineTopic(n)
		_, err := pipeline(publishers[n], 1<<1, offlineWindow, q.random, func(int) string { return topic }, func(sent int) bool { return sent < q.messages })
		return err
	})
	return counted(q.sessions*q.messages, took), err
}

// drain lets the clients return for what fill has published.
func (q queues) drain(b *running, _ time.Duration) (outcome, error) {
	arrived := make([]int, q.sessions)
	took, err := together(q.sessions, func(n int) error {
		c, err := offlineSession(b, n)
		if err != nil {
			return err
		}
		defer c.socket.Close()
		c.grow()
		var seen []bool
		for arrived[n] < q.messages {
			if c.in.Buffered() == 0 {
				_ = c.conn.SetReadDeadline(time.Now().Add(stall))
			}
			payload, err := c.receive()
			if err != nil {
				return err
			}
			if mark(&seen, int(binary.BigEndian.Uint64(payload))) {
				arrived[n]++
			}
		}
		return c.out.Flush()
	})
	delivered := 0
	for _, count := range arrived {
		delivered += count
	}
	o := counted(delivered, took)
	o.Published = q.sessions * q.messages
	o.Lost = o.Published - delivered
	return o, err
}

// publishRetained has one client publish retained messages, each to another topic.
func publishRetained(b *running, duration time.Duration) (outcome, error) {
	c, err := dial(b.address(0), "127.0.0.1", "retained", true, b.who)
	if err != nil {
		return outcome{}, err
	}
	defer c.socket.Close()
	c.grow()
	start := time.Now()
	topic := func(n int) string { return fmt.Sprintf("bench/retained/%d", n) }
	count, err := pipeline(c, 1<<1|retainFlag, retainedWindow, false, topic, func(n int) bool { return n < mostRetained && time.Since(start) < duration })
	return counted(count, time.Since(start)), err
}

// subscribeInTurn has one durable session subscribe to new filters, one at a time.
func subscribeInTurn(b *running, duration time.Duration) (outcome, error) {
	c, err := dial(b.address(0), "127.0.0.1", "filters", false, b.who)
	if err != nil {
		return outcome{}, err
	}
	defer c.socket.Close()
	var latencies []int64
	start := time.Now()
	for err == nil && len(latencies) < mostFilters && time.Since(start) < duration {
		asked := time.Now()
		err = c.subscribe(fmt.Sprintf("bench/filters/%d", len(latencies)), 1)
		latencies = append(latencies, int64(time.Since(asked)))
	}
	o := counted(len(latencies), time.Since(start))
	o.note(latencies)
	return o, err
}

func counted(count int, took time.Duration) outcome {
	return outcome{Rate: float64(count) / took.Seconds(), Delivered: count}
}
