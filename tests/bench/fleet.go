package main

import (
	"errors"
	"fmt"
	"time"
)

// fleetDuration is the time for which the case fleet measures. It includes the slowest periodic work of a broker.
const fleetDuration = 20 * time.Second

// fleet is a case in which a light load runs beside many durable sessions that are offline and get no messages.
type fleet struct {
	sessions int
	beside   load
}

// prepare opens the sessions, and waits until the broker has written its checkpoints.
func (f fleet) prepare(b *running) error {
	err := inParallel(f.sessions, func(n int) error {
		id := fmt.Sprintf("%s-%d", f.beside.name, n)
		c, err := dial(b.address(n), fmt.Sprintf("127.4.0.%d", n%connectingAtOnce+1), id, false, b.who)
		if err != nil {
			return err
		}
		return errors.Join(c.subscribe("bench/fleet/"+id, 1), c.disconnect())
	})
	time.Sleep(checkpointsAfter)
	return err
}

func (f fleet) run(b *running, _ time.Duration) (outcome, error) {
	return f.beside.run(b, fleetDuration)
}
