package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"time"
)

// publisher publishes the numbers 1 to -count in order. It sends each number again, on new connections if necessary,
// until a PUBACK accepts it. With -publishers above 1 each of that many clients does so on a topic of its own, with an
// equal part of -count and -rate.
func publisher(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("publisher", flag.ExitOnError)
	brokers := flags.String("brokers", "127.0.0.1:1883", "addresses, separated by commas; tried in turn")
	id := flags.String("id", "dispatcher", "client id")
	user := flags.String("user", "", "user name")
	password := flags.String("password", "", "password")
	topic := flags.String("topic", "jobs/deploy", "topic")
	publishers := flags.Int("publishers", 1, "clients; above 1, client i publishes to <topic>/i")
	count := flags.Int("count", 2000, "jobs")
	rate := flags.Float64("rate", 50, "jobs per second")
	patience := flags.Duration("patience", 15*time.Second, "time to wait for a PUBACK before closing the connection")
	out := flags.String("out", "-", "journal")
	if err := flags.Parse(args); err != nil {
		return err
	}
	j, err := openJournal(*out)
	if err != nil {
		return err
	}
	defer j.close()
	results := make(chan error)
	for i := range *publishers {
		p := &dispatcher{
			journal: j, brokers: strings.Split(*brokers, ","), topic: *topic, patience: *patience, attempt: i,
			login: login{id: *id, user: *user, password: *password, clean: true, ended: func(reason int, detail string) {
				j.write(record{Kind: kindDisconnected, Reason: reason, Detail: detail})
			}},
		}
		if *publishers > 1 {
			p.topic, p.login.id = fmt.Sprintf("%s/%d", *topic, i), fmt.Sprintf("%s-%d", *id, i)
		}
		go func() { results <- p.run(ctx, *count / *publishers, *rate/float64(*publishers)) }()
	}
	for range *publishers {
		err = errors.Join(err, <-results)
	}
	return err
}

// run dispatches the jobs 1 to count, rate per second. After a late acknowledgement it makes up for the delay, but for at most
// one second of it: after an outage there must be no burst that fills queues.
func (p *dispatcher) run(ctx context.Context, count int, rate float64) error {
	interval := time.Duration(float64(time.Second) / rate)
	due := time.Now()
	for number := 1; number <= count; number++ {
		due = due.Add(interval)
		if earliest := time.Now().Add(-time.Second); due.Before(earliest) {
			due = earliest
		}
		// If ctx ends, dispatch returns its error.
		_ = pause(ctx, time.Until(due))
		if err := p.dispatch(ctx, number); err != nil {
			return fmt.Errorf("stopped before job %d of %s was acknowledged: %w", number, p.topic, err)
		}
	}
	p.link.close()
	return nil
}

type dispatcher struct {
	journal  *journal
	brokers  []string
	topic    string
	patience time.Duration
	login    login
	link     *link
	attempt  int
}

// dispatch publishes a job until it is acknowledged, or returns an error when ctx ends.
func (p *dispatcher) dispatch(ctx context.Context, number int) error {
	for attempts := 1; ; attempts++ {
		if err := p.reconnect(ctx); err != nil {
			return err
		}
		wait, cancel := context.WithTimeout(ctx, p.patience)
		reason, err := p.link.publish(wait, p.topic, strconv.Itoa(number))
		cancel()
		if err == nil && reason < 0x80 {
			p.journal.write(record{Kind: kindAcknowledged, Topic: p.topic, Number: number, Reason: reason, Attempts: attempts})
			return nil
		}
		if err == nil {
			p.journal.write(record{Kind: kindRefused, Number: number, Reason: reason})
			if err := pause(ctx, 200*time.Millisecond); err != nil {
				return err
			}
			continue
		}
		p.journal.write(record{Kind: kindUnanswered, Number: number, Detail: err.Error()})
		p.link.close()
	}
}

// reconnect opens a connection if there is none, trying the brokers in turn.
func (p *dispatcher) reconnect(ctx context.Context) error {
	for !p.link.isUp() {
		broker := p.brokers[p.attempt%len(p.brokers)]
		p.attempt++
		l, err := connect(ctx, broker, p.login)
		if err == nil {
			p.link = l
			p.journal.write(record{Kind: kindConnected, Broker: broker, SessionPresent: l.connack.SessionPresent})
			return nil
		}
		var no refusal
		errors.As(err, &no)
		p.journal.write(record{Kind: kindRefused, Broker: broker, Reason: no.reason, Detail: err.Error()})
		if err := pause(ctx, 500*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}

// pause waits, or returns the error of ctx if that ends first.
func pause(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}
