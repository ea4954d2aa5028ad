package delivery

import (
	"strings"
	"testing"
)

// received returns the ledger of three acknowledged jobs and a worker that connected once and received the payloads.
func received(payloads ...string) Ledger {
	l := Ledger{Acknowledged: []Job{{"jobs", 1}, {"jobs", 2}, {"jobs", 3}}, Connections: 1}
	for _, payload := range payloads {
		l.Arrivals = append(l.Arrivals, Arrival{Topic: "jobs", Payload: payload, MayRepeat: true})
	}
	return l
}

func TestJudgeNamesWhatWasBroken(t *testing.T) {
	all := received("1", "2", "3")
	gone, unconnected, twoTopics := all, all, all
	gone.SessionsLost, unconnected.Connections = 1, 0
	twoTopics.Acknowledged = append([]Job{{"jobs/1", 2}}, all.Acknowledged...)
	cases := map[string]struct {
		ledger Ledger
		count  int
		want   string
	}{
		"all arrived":            {all, 3, ""},
		"repeats are allowed":    {received("1", "2", "1", "2", "3"), 3, ""},
		"one lost":               {received("1", "3"), 3, "1 acknowledged jobs never arrived: [{jobs 2}]"},
		"lost on another topic":  {twoTopics, 4, "1 acknowledged jobs never arrived: [{jobs/1 2}]"},
		"out of order":           {received("1", "3", "2"), 3, "job 2 of jobs arrived for the first time after job 3"},
		"a job never published":  {received("1", "2", "3", "x"), 3, `received "x"`},
		"fewer than asked for":   {all, 4, "3 jobs acknowledged instead of 4"},
		"session gone":           {gone, 3, "1 reconnects without session present"},
		"worker never connected": {unconnected, 3, "nothing to verify"},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			_, err := c.ledger.Judge(c.count)
			if c.want == "" && err != nil {
				t.Fatalf("unexpected: %v", err)
			}
			if c.want != "" && (err == nil || !strings.Contains(err.Error(), c.want)) {
				t.Fatalf("wanted %q, got %v", c.want, err)
			}
		})
	}
}
