package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	payloadSize = 256
	warmUp      = 500 * time.Millisecond
	// Time without progress after which outstanding messages count as lost.
	stall = 5 * time.Second
	// Subscribers of a lane with several topics that connect at the same time. Each waits for commits.
	connectingAtOnce = 64
)

// load is one case: lanes of one publisher and some subscribers, each lane with its own topic. A lane has at most
// window messages outstanding: a message is done when every subscriber of its topic has it and, above QoS 0, the publisher
// has its last acknowledgement. Queues therefore stay short, and latency does not include the time in a growing backlog.
type load struct {
	name        string
	qos         byte
	clean       bool
	lanes       int
	subscribers int  // of each topic
	topics      int  // of each lane, which publishes to them in turn; 0 is one
	fanIn       bool // whether all lanes have the same subscribers
	window      int
	rate        int           // messages a second of all lanes together; 0 is as many as the window allows
	patience    time.Duration // in addition to stall
}

// turn returns the topic of a lane's message, and the number of the message among those of that topic.
func (l load) turn(message int) (topic, number int) {
	topics := max(l.topics, 1)
	return message % topics, message / topics
}

// outcome is the result of a case.
type outcome struct {
	Rate          float64       // deliveries a second
	P50, P99, Max time.Duration // from before the PUBLISH is written until a subscriber has read it
	MaxAck        time.Duration // longest wait for an acknowledgement; only in a case with a rate
	Published     int
	Delivered     int
	Lost          int // acknowledged, or sent at QoS 0, and not delivered; summed over the subscribers
	Unacked       int
	Duplicates    int
	CPU           time.Duration // of the broker's processes, per delivery
	Fsyncs        float64
	FsyncMean     time.Duration
	Resident      int64 // bytes of the broker's processes under the load; only with -growth
}

type lane struct {
	load      load
	number    int
	topics    []string
	publisher *client
	writing   sync.Mutex     // locked to write to the publisher, since readAcks sends PUBREL
	receivers []*receiver    // those of the first topic, then those of the second, and so on
	slots     chan uint16    // free slots
	left      []atomic.Int32 // per slot: number of deliveries and acknowledgements that are outstanding
	sequence  []atomic.Int64 // per slot: number of its message
	sentAt    []atomic.Int64 // per slot: time of its message, in nanoseconds
	maxAck    time.Duration  // written by readAcks only
	acked     []bool         // by number; written by readAcks only
	sent      int
	unblocked time.Time // end of the last wait for a slot; only in a case with a rate
}

// receiver is one subscriber. Only its goroutine may use its fields until that has ended.
type receiver struct {
	client     *client
	seen       [][]bool // by lane, and by number among the messages of the topic
	latencies  []int64
	duplicates int
	err        error
}

func (l load) run(b *running, duration time.Duration) (outcome, error) {
	return l.runBeside(b, duration, func() {})
}

// runBeside runs the case, and calls `beside` at the end of the warm-up.
func (l load) runBeside(b *running, duration time.Duration, beside func()) (outcome, error) {
	lanes, receivers, err := l.connect(b)
	if err != nil {
		return outcome{}, err
	}
	from := time.Now().Add(warmUp)
	until := from.Add(duration)
	var publishers, readers sync.WaitGroup
	for _, r := range receivers {
		readers.Go(func() { r.err = r.read(lanes, from.UnixNano(), until.UnixNano()) })
	}
	errs := make([]error, len(lanes))
	for n, ln := range lanes {
		if l.qos > 0 {
			readers.Go(ln.readAcks)
		}
		publishers.Go(func() { errs[n] = ln.write(until) })
	}
	time.Sleep(warmUp)
	beside()
	publishers.Wait()
	for _, ln := range lanes {
		ln.publisher.socket.Close()
	}
	for _, r := range receivers {
		r.client.socket.Close()
	}
	readers.Wait()
	for _, r := range receivers {
		if !errors.Is(r.err, net.ErrClosed) {
			errs = append(errs, r.err)
		}
	}
	return collect(lanes, receivers, duration), errors.Join(errs...)
}

// connect opens all connections. The publisher and the first subscriber of a lane use different nodes if there are several.
func (l load) connect(b *running) (lanes []*lane, receivers []*receiver, err error) {
	for n := range l.lanes {
		ln := &lane{load: l, number: n, slots: make(chan uint16, l.window),
			left: make([]atomic.Int32, l.window), sequence: make([]atomic.Int64, l.window)}
		ln.sentAt = make([]atomic.Int64, l.window)
		topics := max(l.topics, 1)
		for topic := range topics {
			ln.topics = append(ln.topics, fmt.Sprintf("bench/%s/%d", l.name, n*topics+topic))
		}
		for slot := range l.window {
			ln.slots <- uint16(slot)
		}
		if l.fanIn && n > 0 {
			ln.receivers = receivers
		} else {
			if err := ln.subscribe(b); err != nil {
				return nil, nil, err
			}
			receivers = append(receivers, ln.receivers...)
		}
		// Only at QoS 2 does a broker keep something for a publisher.
		clean := l.clean || l.qos < 2
		if ln.publisher, err = dial(b.address(n), "127.0.0.1", fmt.Sprintf("%s-pub-%d", l.name, n), clean, b.who); err != nil {
			return nil, nil, err
		}
		ln.publisher.grow()
		lanes = append(lanes, ln)
	}
	return lanes, receivers, nil
}

func (ln *lane) subscribe(b *running) error {
	ln.receivers = make([]*receiver, len(ln.topics)*ln.load.subscribers)
	workers := min(len(ln.topics), connectingAtOnce)
	_, err := together(workers, func(w int) (err error) {
		for k := w; k < len(ln.receivers) && err == nil; k += workers {
			ln.receivers[k], err = ln.subscriber(b, k)
		}
		return err
	})
	return err
}

// subscriber connects receiver k of the lane.
func (ln *lane) subscriber(b *running, k int) (*receiver, error) {
	l, filter, source := ln.load, ln.topics[k/ln.load.subscribers], "127.0.0.1"
	if l.fanIn {
		filter = fmt.Sprintf("bench/%s/+", l.name)
	}
	if l.topics > 1 {
		// The ports of one address would run out, because those of the last run are still in TIME_WAIT.
		source = fmt.Sprintf("127.1.0.%d", ln.number+1)
	}
	c, err := dial(b.address(ln.number+k+1), source, fmt.Sprintf("%s-sub-%d-%d", l.name, ln.number, k), l.clean, b.who)
	if err != nil {
		return nil, err
	}
	if err := c.subscribe(filter, l.qos); err != nil {
		return nil, err
	}
	// With more topics than the window a subscriber gets one message at a time, and thousands of large buffers are a waste.
	if l.topics <= l.window {
		c.grow()
	}
	return &receiver{client: c, seen: make([][]bool, l.lanes)}, nil
}

// write publishes until `until`, and returns when every message is done or nothing has moved for `stall`.
func (ln *lane) write(until time.Time) error {
	payload, began := make([]byte, payloadSize), time.Now()
	for {
		if err := ln.pace(began); err != nil {
			return err
		}
		slot, err := ln.take()
		if err != nil {
			return err
		}
		now := time.Now()
		if now.After(until) {
			ln.slots <- slot
			break
		}
		if err := ln.publish(slot, payload, ln.startOfLatency(began, now)); err != nil {
			return err
		}
	}
	for range ln.load.window {
		_, err := ln.take()
		if err != nil && ln.load.qos > 0 {
			return err
		}
		if err != nil {
			// QoS 0 messages may be lost; collect counts them.
			return nil
		}
	}
	return nil
}

// pace waits until the next message is due, if the case has a rate.
func (ln *lane) pace(began time.Time) error {
	if ln.load.rate == 0 {
		return nil
	}
	err := ln.flush()
	time.Sleep(time.Until(ln.due(began)))
	return err
}

// due returns the time of the next message in a case with a rate. The lanes take turns.
func (ln *lane) due(began time.Time) time.Time {
	place := time.Duration(ln.sent*ln.load.lanes + ln.number)
	return began.Add(place * time.Second / time.Duration(ln.load.rate))
}

// startOfLatency returns the time from which the next message waits. If a full window has held it back, that is the time at which it
// was due. Otherwise a stall would count for one window only (coordinated omission). A late timer of this process does not count.
func (ln *lane) startOfLatency(began, now time.Time) time.Time {
	if ln.load.rate > 0 && ln.due(began).Before(ln.unblocked) {
		return ln.due(began)
	}
	return now
}

func (ln *lane) publish(slot uint16, payload []byte, start time.Time) error {
	parts := int32(ln.load.subscribers)
	if ln.load.qos > 0 {
		parts++
	}
	ln.left[slot].Store(parts)
	ln.sequence[slot].Store(int64(ln.sent))
	ln.sentAt[slot].Store(start.UnixNano())
	binary.BigEndian.PutUint64(payload, uint64(ln.sent))
	binary.BigEndian.PutUint64(payload[8:], uint64(start.UnixNano()))
	binary.BigEndian.PutUint16(payload[16:], slot)
	binary.BigEndian.PutUint16(payload[18:], uint16(ln.number))
	topic, _ := ln.load.turn(ln.sent)
	ln.sent++
	ln.writing.Lock()
	defer ln.writing.Unlock()
	return ln.publisher.publish(ln.topics[topic], ln.load.qos<<1, slot+1, payload)
}

func (ln *lane) flush() error {
	ln.writing.Lock()
	defer ln.writing.Unlock()
	return ln.publisher.out.Flush()
}

// take returns a free slot. It flushes the publisher's buffer before it waits for one.
func (ln *lane) take() (uint16, error) {
	select {
	case slot := <-ln.slots:
		return slot, nil
	default:
	}
	if err := ln.flush(); err != nil {
		return 0, err
	}
	select {
	case slot := <-ln.slots:
		if ln.load.rate > 0 {
			ln.unblocked = time.Now()
		}
		return slot, nil
	case <-time.After(stall + ln.load.patience):
		return 0, fmt.Errorf("%s: no progress after %d messages", ln.topics[0], ln.sent)
	}
}

func (ln *lane) done(slot uint16) {
	if ln.left[slot].Add(-1) == 0 {
		ln.slots <- slot
	}
}

func (ln *lane) readAcks() {
	for {
		kind, _, body, err := ln.publisher.read()
		if err != nil || len(body) != 2 {
			return
		}
		identifier := binary.BigEndian.Uint16(body)
		slot := identifier - 1
		if int(slot) >= ln.load.window || (kind != typePubcomp && !mark(&ln.acked, int(ln.sequence[slot].Load()))) {
			return
		}
		if ln.load.rate > 0 {
			ln.maxAck = max(ln.maxAck, time.Since(time.Unix(0, ln.sentAt[slot].Load())))
		}
		if kind != typePubrec {
			ln.done(slot)
		}
		if ln.load.qos == 2 && ln.release(kind, identifier) != nil {
			return
		}
	}
}

// release answers a PUBREC, and sends the answers when nothing more is to be read.
func (ln *lane) release(kind byte, identifier uint16) error {
	ln.writing.Lock()
	defer ln.writing.Unlock()
	if kind == typePubrec {
		ln.publisher.acknowledge(typePubrel, identifier)
	}
	return ln.publisher.flushIfIdle()
}

func (r *receiver) read(lanes []*lane, from, until int64) error {
	for {
		payload, err := r.client.receive()
		if err != nil {
			return err
		}
		if len(payload) != payloadSize {
			return fmt.Errorf("a message has %d bytes", len(payload))
		}
		now, lane := time.Now().UnixNano(), binary.BigEndian.Uint16(payload[18:])
		_, number := lanes[lane].load.turn(int(binary.BigEndian.Uint64(payload)))
		if !mark(&r.seen[lane], number) {
			r.duplicates++
			continue
		}
		// By the time of sending, or a message that is held up beyond the end would not count.
		if sent := int64(binary.BigEndian.Uint64(payload[8:])); sent >= from && sent < until {
			r.latencies = append(r.latencies, now-sent)
		}
		lanes[lane].done(binary.BigEndian.Uint16(payload[16:]))
	}
}

// mark adds a number to the set and returns whether it was new.
func mark(set *[]bool, number int) bool {
	for len(*set) <= number {
		*set = append(*set, false)
	}
	before := (*set)[number]
	(*set)[number] = true
	return !before
}

func collect(lanes []*lane, receivers []*receiver, duration time.Duration) outcome {
	var o outcome
	for _, ln := range lanes {
		o.Published += ln.sent
		o.MaxAck = max(o.MaxAck, ln.maxAck)
		for n := range ln.sent {
			acked := ln.load.qos == 0 || has(ln.acked, n)
			if !acked {
				o.Unacked++
			}
			topic, number := ln.load.turn(n)
			for _, r := range ln.receivers[topic*ln.load.subscribers:][:ln.load.subscribers] {
				if has(r.seen[ln.number], number) {
					o.Delivered++
				} else if acked {
					o.Lost++
				}
			}
		}
	}
	var latencies []int64
	for _, r := range receivers {
		o.Duplicates += r.duplicates
		latencies = append(latencies, r.latencies...)
	}
	o.Rate = float64(len(latencies)) / duration.Seconds()
	o.note(latencies)
	return o
}

func has(set []bool, number int) bool { return number < len(set) && set[number] }

// note sets the percentiles of latencies in nanoseconds.
func (o *outcome) note(latencies []int64) {
	if len(latencies) == 0 {
		return
	}
	slices.Sort(latencies)
	at := func(index int) time.Duration { return time.Duration(latencies[index]) }
	o.P50, o.P99, o.Max = at(len(latencies)/2), at(len(latencies)*99/100), at(len(latencies)-1)
}
