package main

import (
	"context"
	"flag"
	"fmt"

	"covey/tests/clients/delivery"
)

// verify checks a worker's journal against a publisher's.
func verify(_ context.Context, args []string) error {
	flags := flag.NewFlagSet("verify", flag.ExitOnError)
	workerPath := flags.String("worker", "worker.jsonl", "the worker's journal")
	publisherPath := flags.String("publisher", "publisher.jsonl", "the publisher's journal")
	count := flags.Int("count", 0, "minimum number of acknowledged jobs")
	if err := flags.Parse(args); err != nil {
		return err
	}
	received, err := readJournal(*workerPath)
	if err != nil {
		return err
	}
	sent, err := readJournal(*publisherPath)
	if err != nil {
		return err
	}
	sentence, err := judge(received, sent, *count)
	fmt.Println(sentence)
	return err
}

// judge returns the verdict on the journals of a worker and a publisher. Their jobs have QoS 1, so any may arrive again.
func judge(received, sent []record, count int) (string, error) {
	var ledger delivery.Ledger
	for _, r := range received {
		switch r.Kind {
		case kindConnected:
			ledger.Connections++
			if ledger.Connections > 1 && !r.SessionPresent {
				ledger.SessionsLost++
			}
		case kindJob:
			ledger.Arrivals = append(ledger.Arrivals, delivery.Arrival{Topic: r.Topic, Payload: r.Payload, MayRepeat: true})
		}
	}
	for _, r := range sent {
		if r.Kind == kindAcknowledged {
			ledger.Acknowledged = append(ledger.Acknowledged, delivery.Job{Topic: r.Topic, Number: r.Number})
		}
	}
	return ledger.Judge(count)
}
