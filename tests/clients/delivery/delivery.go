// Package delivery holds the messages that a broker acknowledged against those that arrived.
package delivery

import (
	"errors"
	"fmt"
	"strconv"
)

// Job is one published message, whose payload is its number. The topics of several publishers have the same numbers.
type Job struct {
	Topic  string
	Number int
}

// Arrival is a message that a worker received.
type Arrival struct {
	Topic, Payload string
	// MayRepeat is true if it is no fault that the message has arrived before.
	MayRepeat bool
}

// Ledger is what publishers and a worker have seen, each in its order.
type Ledger struct {
	// Acknowledged are the jobs that have to arrive.
	Acknowledged []Job
	Arrivals     []Arrival
	// Connections counts those of the worker, SessionsLost the reconnects that did not find their durable session.
	Connections, SessionsLost int
	// Unordered is true if jobs may overtake each other, as between the members of a shared subscription.
	Unordered bool
}

// Judge checks that at least count jobs were acknowledged, that each of them arrived, the first arrivals of each topic in
// order and no repeat without permission, and that no session was lost. It returns a summary, and an error with every
// problem.
func (l Ledger) Judge(count int) (string, error) {
	arrived, repeats, problems := l.arrived()
	var lost []Job
	for _, job := range l.Acknowledged {
		if !arrived[job] {
			lost = append(lost, job)
		}
	}
	if len(lost) > 0 {
		problems = append(problems, fmt.Errorf("%d acknowledged jobs never arrived: %s", len(lost), some(lost)))
	}
	if l.SessionsLost > 0 {
		problems = append(problems, fmt.Errorf("%d reconnects without session present", l.SessionsLost))
	}
	if len(l.Acknowledged) < count {
		problems = append(problems, fmt.Errorf("%d jobs acknowledged instead of %d", len(l.Acknowledged), count))
	}
	if len(l.Acknowledged) == 0 || l.Connections == 0 {
		problems = append(problems, errors.New("nothing to verify: the journals show no acknowledgement or no connection"))
	}
	return fmt.Sprintf("%d jobs acknowledged, %d arrived (%d more than once), %d connections of the worker",
		len(l.Acknowledged), len(arrived), repeats, l.Connections), errors.Join(problems...)
}

// arrived returns the jobs that arrived, the number of repeats, and what is wrong with the arrivals.
func (l Ledger) arrived() (arrived map[Job]bool, repeats int, problems []error) {
	arrived, last := map[Job]bool{}, map[string]int{}
	for _, a := range l.Arrivals {
		number, err := strconv.Atoi(a.Payload)
		if err != nil {
			problems = append(problems, fmt.Errorf("received %q, which is no job", a.Payload))
			continue
		}
		if arrived[Job{a.Topic, number}] {
			repeats++
			if !a.MayRepeat {
				problems = append(problems, fmt.Errorf("job %d of %s arrived twice", number, a.Topic))
			}
			continue
		}
		arrived[Job{a.Topic, number}] = true
		if number < last[a.Topic] && !l.Unordered {
			problems = append(problems, fmt.Errorf("job %d of %s arrived for the first time after job %d", number, a.Topic, last[a.Topic]))
		}
		last[a.Topic] = max(last[a.Topic], number)
	}
	return arrived, repeats, problems
}

// some returns the first ten jobs as text.
func some(jobs []Job) string {
	if len(jobs) > 10 {
		return fmt.Sprintf("%v and %d more", jobs[:10], len(jobs)-10)
	}
	return fmt.Sprint(jobs)
}
