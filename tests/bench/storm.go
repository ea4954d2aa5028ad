package main

import (
	"bytes"
	"fmt"
	"time"
)

// stormPatience is the time within which each client of a storm must have its retained message.
const stormPatience = 3 * time.Minute

// storm is a case in which all clients subscribe at the same moment, as a fleet does after an outage. Each has one filter of its own.
// The others are common to all, and only the last of them has a retained message.
type storm struct {
	name    string
	durable bool
	clients int
	filters int
}

// run returns the clients a second that have got their retained message, and the times from the SUBSCRIBE until then.
func (s storm) run(b *running, _ time.Duration) (outcome, error) {
	if err := s.retain(b); err != nil {
		return outcome{}, err
	}
	clients := make([]*client, s.clients)
	defer closeAll(clients)
	if err := inParallel(s.clients, func(n int) (err error) {
		source := fmt.Sprintf("127.2.0.%d", n%connectingAtOnce+1)
		clients[n], err = dial(b.address(n), source, fmt.Sprintf("%s-%d", s.name, n), !s.durable, b.who)
		return err
	}); err != nil {
		return outcome{}, err
	}
	latencies, start := make([]int64, s.clients), time.Now()
	took, err := together(s.clients, func(n int) error {
		err := s.subscribe(clients[n], n)
		latencies[n] = int64(time.Since(start))
		return err
	})
	o := counted(s.clients, took)
	o.note(latencies)
	return o, firstOf(err)
}

// inParallel runs `work` for each number below `count`, connectingAtOnce at a time.
func inParallel(count int, work func(n int) error) error {
	_, err := together(connectingAtOnce, func(w int) (err error) {
		for n := w; n < count && err == nil; n += connectingAtOnce {
			err = work(n)
		}
		return err
	})
	return firstOf(err)
}

// firstOf shortens an error of `together`, which can stand for thousands.
func firstOf(err error) error {
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		return fmt.Errorf("%d clients failed, the first with: %w", len(joined.Unwrap()), joined.Unwrap()[0])
	}
	return err
}

// closeAll closes the sockets of the clients that have connected, without a DISCONNECT.
func closeAll(clients []*client) {
	for _, c := range clients {
		if c != nil {
			c.socket.Close()
		}
	}
}

func (s storm) common(number int) string { return fmt.Sprintf("bench/%s/all/%d", s.name, number) }

// retain stores the message for the last filter.
func (s storm) retain(b *running) error {
	c, err := dial(b.address(0), "127.0.0.1", s.name, true, b.who)
	if err != nil {
		return err
	}
	defer c.socket.Close()
	topic := func(int) string { return s.common(s.filters - 1) }
	_, err = pipeline(c, 1<<1|retainFlag, 1, false, topic, func(n int) bool { return n < 1 })
	return err
}

// subscribe sends the SUBSCRIBE of client n, and waits for its SUBACK and its retained message, which may come first.
func (s storm) subscribe(c *client, n int) error {
	body := append(str([]byte{0, 1}, fmt.Sprintf("bench/%s/own/%d", s.name, n)), 1)
	for number := 1; number < s.filters; number++ {
		body = append(str(body, s.common(number)), 1)
	}
	if err := c.send(0x82, body); err != nil {
		return err
	}
	_ = c.conn.SetReadDeadline(time.Now().Add(stormPatience))
	for isGranted, hasMessage := false, false; !isGranted || !hasMessage; {
		kind, flags, answer, err := c.read()
		switch {
		case err != nil:
			return err
		case kind == typeSuback && bytes.Equal(answer, append([]byte{0, 1}, bytes.Repeat([]byte{1}, s.filters)...)):
			isGranted = true
		case kind == typePublish && flags&retainFlag != 0:
			hasMessage = true
		default:
			return fmt.Errorf("SUBSCRIBE was answered with packet type %d, %v", kind, answer)
		}
	}
	return nil
}
