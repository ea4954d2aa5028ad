package programs

import (
	"fmt"
	"testing"

	"covey/tests/programs/wire"
)

// TestDisconnectIsNotOvertaken demands that a DISCONNECT is in force on all brokers once its broker has closed the
// connection. Each case races it with a packet to another broker, many times and in all shards.
func TestDisconnectIsNotOvertaken(t *testing.T) {
	for name, race := range map[string]func(scenario){
		"session-expiry": func(s scenario) {
			c := s.client("leaving").lasting(long).connect(1)
			c.disconnect(wire.SessionExpiry.Number(0))
			c.resume(2, false)
		},
		"will": func(s scenario) {
			subscriber, last := s.subscriber(), message(s.topic, marker, 1)
			c := s.client("leaving").withWill(message(s.topic, "withdrawn", 1)).connect(1)
			c.disconnect()
			c.withWill(last).connect(2).conn.Close()
			subscriber.expect(last)
		},
		// A message that counts as sent would not expire either.
		"dup": func(s scenario) {
			sleeper := s.sleeper()
			s.publisher.publish(message(s.topic, "queued", 1))
			sleeper.demand(!sleeper.connect(2).next().Dup, "a message that was never sent has DUP")
		},
	} {
		for attempt := range 50 {
			t.Run(fmt.Sprint(name, "-", attempt), func(t *testing.T) {
				t.Parallel()
				race(newScenario(t, 5))
			})
		}
	}
}
