package main

import (
	"testing"
	"time"
)

func TestWeighHoldsEveryAcknowledgementAgainstAnArrival(t *testing.T) {
	start := time.Unix(1000, 0)
	at := func(seconds int) time.Time { return start.Add(time.Duration(seconds) * time.Second) }
	granted := record{Time: at(0), Kind: kindSubscribed, Number: 1, Client: "s", Broker: "a", Cut: true}
	acked := record{Time: at(5), Kind: kindAcknowledged, Number: 1, Client: "s", Broker: "a", Via: "b", Reason: 0x10}
	hinted := record{Time: at(1), Kind: kindAcknowledged, Number: 1, Client: "s", Broker: "a", Via: "b"}
	next := record{Time: at(7), Kind: kindSubscribed, Number: 2, Client: "s", Broker: "a"}
	durable := func(e record) record { e.Durable = true; return e }
	closed := func(second int) record {
		return record{Time: at(second), Kind: kindDisconnected, Client: "s", Broker: "a"}
	}
	cases := map[string]struct {
		records []record
		broken  int
		ended   int
	}{
		"arrived":                                  {[]record{granted, acked, {Time: at(6), Kind: kindArrived, Number: 1}}, 0, 0},
		"acknowledged with 0x10 and lost":          {[]record{granted, acked}, 1, 0},
		"session ended before the acknowledgement": {[]record{granted, closed(3), acked}, 0, 1},
		"session ended long after":                 {[]record{granted, acked, closed(9)}, 1, 0},
		"hint for a session that ended":            {[]record{granted, hinted, closed(9)}, 0, 1},
		"hint missing at the next SUBACK":          {[]record{granted, hinted, next, closed(9)}, 1, 0},
		"durable sessions do not end":              {[]record{durable(granted), closed(3), durable(acked)}, 1, 0},
		"never acknowledged":                       {[]record{granted, {Kind: kindUnanswered, Number: 1}}, 0, 0},
		"durable session gone": {[]record{
			{Kind: kindConnected, Client: "d", Durable: true}, {Kind: kindConnected, Client: "d", Durable: true},
		}, 1, 0},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			v := weigh(c.records)
			if len(v.Problems) != c.broken || v.Ended != c.ended {
				t.Fatalf("wanted %d broken and %d ended, got %+v", c.broken, c.ended, v)
			}
		})
	}
	if v := weigh([]record{granted, acked}); v.WhileCut != 1 || v.Unmatched != 1 || v.ByNode["a"].WhileCut != 1 {
		t.Fatalf("wrong counts: %+v", v)
	}
}
