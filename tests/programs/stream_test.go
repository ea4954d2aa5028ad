package programs

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"covey/tests/clients/delivery"
	"covey/tests/programs/wire"
)

const (
	// burst is the number of messages that a publisher sends at once.
	burst = 3
	// lead is the number of messages by which a publisher may be ahead of a connected subscriber.
	lead = 4 * burst
)

// stages say which broker is dead and where the clients are. Publishers and subscribers are never at the same broker.
var stages = []struct{ dead, publishers, subscribers int }{{-1, 0, 1}, {0, 2, 1}, {-1, 2, 1}, {1, 2, 0}}

// outage leads a cluster through the stages.
type outage struct {
	brokers *cluster
	// passed counts for each stage the streams that have yet to show that they work in it.
	passed []sync.WaitGroup
	// mutex is held during a kill, so that a client that has lost its connection sees the new stage.
	mutex sync.Mutex
	stage int
	began time.Time
	// ended is set when no more stages follow, also after a failure.
	ended atomic.Bool
}

// TestFeaturesAndDeadBrokers runs a stream of messages for each feature, all at once, and kills first the broker of the
// publishers and then that of the subscribers. Each stays dead until all streams have worked without it.
func TestFeaturesAndDeadBrokers(t *testing.T) {
	o := &outage{brokers: ownCluster(t), passed: make([]sync.WaitGroup, len(stages))}
	var streams sync.WaitGroup
	defer streams.Wait()
	defer func() { o.ended.Store(true) }()
	for _, f := range features {
		var pass []func()
		for stage := range stages {
			o.passed[stage].Add(1)
			pass = append(pass, sync.OnceFunc(o.passed[stage].Done))
		}
		streams.Go(func() {
			t.Run(f.name, func(t *testing.T) { newStream(t, o, f).run(pass) })
			// Nobody waits for a stream that has failed or was not selected.
			for _, done := range pass {
				done()
			}
		})
	}
	for stage := 1; stage < len(stages); stage++ {
		o.passed[stage-1].Wait()
		if dead := stages[stage-1].dead; dead >= 0 {
			o.brokers.revive(t, dead)
		}
		o.enter(t, stage)
	}
}

func (o *outage) enter(t *testing.T, stage int) {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.stage, o.began = stage, time.Now()
	t.Logf("%s: stage %d, %+v", o.began.UTC().Format(time.StampMilli), stage, stages[stage])
	if dead := stages[stage].dead; dead >= 0 {
		o.brokers.kill(t, dead)
	}
}

// now returns the stage and when it began.
func (o *outage) now() (int, time.Time) {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	return o.stage, o.began
}

// stream is the numbered messages of one feature. It works in rounds, and between them its clients leave messages
// unacknowledged and answers unread, so that a kill finds exchanges half done.
type stream struct {
	*testing.T
	feature
	outage                *outage
	topic                 string
	publisher, subscriber *client
	// clients are those that take part in rounds.
	clients []*client

	// A feature may replace these. compose returns the message with a payload, subscribe is called for each new session of a
	// subscriber, before and after around each change of the stage, and arrive for each message.
	compose       func(payload string) wire.Packet
	subscribe     func(*client)
	before, after func()
	arrive        func(*client, wire.Packet)

	ledger delivery.Ledger
	// sent is the last number that was published, and reached the highest that has arrived or is excused.
	sent, reached int
	// awaited are the acknowledged jobs that may yet arrive.
	awaited map[delivery.Job]bool
	arrived map[delivery.Job]bool
	// repeated are the jobs that were published twice at QoS 1. excused are those for which MQTT promises nothing.
	repeated, excused map[delivery.Job]bool
	// problem is the first one that the ledger does not show.
	problem error
}

func newStream(t *testing.T, o *outage, f feature) *stream {
	s := &stream{T: t, feature: f, outage: o, topic: "programs/" + f.name, before: func() {}, after: func() {}}
	for _, set := range []*map[delivery.Job]bool{&s.awaited, &s.arrived, &s.repeated, &s.excused} {
		*set = map[delivery.Job]bool{}
	}
	s.compose = func(payload string) wire.Packet { return message(s.topic, payload, s.qos) }
	s.subscribe = func(c *client) { c.subscribe(s.topic+"/#", s.qos) }
	s.arrive = s.count
	s.publisher, s.subscriber = s.join("publisher").lasting(long), s.join("subscriber").lasting(long)
	if f.prepare != nil {
		f.prepare(s)
	}
	return s
}

func (s *stream) client(name string) *client {
	c := newClient(s.T, s.outage.brokers, s.version, name)
	c.scheme = s.scheme
	return c
}

// join adds a client to the rounds. When its broker is killed it moves, and what it has not read is lost.
func (s *stream) join(name string) *client {
	c := s.client(name)
	c.holds = true
	c.reconnect = func() bool {
		moves := c.broker != s.home(c)
		if moves {
			s.connect(c, s.home(c))
		}
		return moves
	}
	s.clients = append(s.clients, c)
	return c
}

// home returns the broker at which a client belongs in this stage.
func (s *stream) home(c *client) int {
	stage, _ := s.outage.now()
	if c == s.publisher {
		return stages[stage].publishers
	}
	return stages[stage].subscribers
}

// connect connects a client and notes what that means for the messages on their way.
func (s *stream) connect(c *client, broker int) {
	isFirst := c.conn == nil
	for _, p := range c.pending {
		if job, ok := jobOf(p); ok && p.QoS == 1 {
			s.repeated[job] = true
		}
	}
	isNew := !c.connect(broker).connack.SessionPresent
	if isNew && !isFirst && !c.login.Clean {
		s.ledger.SessionsLost++
	}
	c.demand(isNew || !c.login.Clean, "a transient session was resumed")
	if c != s.publisher {
		if s.ledger.Connections++; isNew {
			s.subscribe(c)
		}
	}
	// Messages on their way may be lost with a broker if they have QoS 0, or if their session ends with it.
	if s.qos == 0 || (c == s.subscriber && c.login.Clean) {
		for s.reached < s.sent {
			s.reached++
			s.excused[delivery.Job{Topic: s.topic, Number: s.reached}] = true
		}
	}
}

// jobOf returns the job of a message. One without a number is none: it must not arrive.
func jobOf(p wire.Packet) (delivery.Job, bool) {
	number, err := strconv.Atoi(p.Payload)
	return delivery.Job{Topic: p.Topic, Number: number}, err == nil
}

// owe notes that a message has to arrive.
func (s *stream) owe(p wire.Packet) {
	if job, ok := jobOf(p); ok {
		s.ledger.Acknowledged = append(s.ledger.Acknowledged, job)
		s.awaited[job] = true
	}
}

// count notes that a message has arrived. It may do so again only at QoS 1, with DUP or if it was published again.
func (s *stream) count(_ *client, p wire.Packet) {
	job, _ := jobOf(p)
	mayRepeat := s.qos == 1 && (p.Dup || s.repeated[job])
	s.ledger.Arrivals = append(s.ledger.Arrivals, delivery.Arrival{Topic: p.Topic, Payload: p.Payload, MayRepeat: mayRepeat})
	s.check(p.QoS == s.qos, "%q has QoS %d", p.Payload, p.QoS)
	if s.arrived[job] = true; p.Topic == s.topic {
		s.reached = max(s.reached, job.Number)
	}
}

// inspect has a function look at each message that arrives.
func (s *stream) inspect(look func(*client, wire.Packet)) {
	arrive := s.arrive
	s.arrive = func(c *client, p wire.Packet) {
		look(c, p)
		arrive(c, p)
	}
}

func (s *stream) check(holds bool, format string, values ...any) {
	if !holds && s.problem == nil {
		s.problem = fmt.Errorf(format, values...)
	}
}

// listen finishes the exchanges of the last round and counts what has arrived.
func (s *stream) listen() {
	for _, c := range s.clients {
		c.reconnect()
		c.acknowledge(len(c.held))
		// This reads what has come, and notices a connection that has ended.
		c.ask(wire.Packet{Kind: wire.Pingreq})
		for _, p := range c.accepted {
			s.owe(p)
		}
		for c.accepted = nil; len(c.inbox) > 0; {
			s.arrive(c, c.next())
		}
	}
	// What was overtaken is a case for the verdict, not for more patience.
	maps.DeleteFunc(s.awaited, func(job delivery.Job, _ bool) bool {
		return s.arrived[job] || (!s.ledger.Unordered && job.Topic == s.topic && job.Number <= s.reached)
	})
}

// round listens and publishes.
func (s *stream) round() {
	if s.listen(); s.sent-s.reached < lead {
		s.publish()
	}
}

func (s *stream) publish() {
	for range burst {
		s.sent++
		s.publisher.request(s.compose(strconv.Itoa(s.sent)))
	}
}

// until repeats a step until a condition holds.
func (s *stream) until(what string, step func(), holds func() bool) {
	for deadline := time.Now().Add(patience); !holds(); time.Sleep(pause) {
		if time.Now().After(deadline) {
			summary, err := s.judge()
			s.Fatalf("waited %v for %s: %s\n%v", patience, what, summary, err)
		}
		step()
	}
}

// flow runs rounds until new messages have arrived, and all that were awaited when it began.
func (s *stream) flow() {
	s.listen()
	goal, older := s.sent+2*burst, slices.Collect(maps.Keys(s.awaited))
	s.until("messages", s.round, func() bool {
		return s.reached >= goal && !slices.ContainsFunc(older, func(job delivery.Job) bool { return s.awaited[job] })
	})
}

// run takes the stream through the stages, and calls the function of each when it is ready for the next one.
func (s *stream) run(pass []func()) {
	for _, c := range s.clients {
		s.connect(c, s.home(c))
	}
	s.flow()
	for stage := range len(stages) - 1 {
		s.before()
		pass[stage]()
		// The other streams and the start of a broker have their own deadlines.
		for now := stage; now == stage && !s.outage.ended.Load(); now, _ = s.outage.now() {
			s.round()
			time.Sleep(pause)
		}
		s.after()
		s.flow()
	}
	s.until("the last messages", s.listen, func() bool {
		return len(s.awaited)+len(s.publisher.pending)+len(s.publisher.accepted)+len(s.subscriber.pending) == 0
	})
	summary, err := s.judge()
	s.Logf("%s, %d published again, %d excused", summary, len(s.repeated), len(s.excused))
	if s.fault == "" && err != nil {
		s.Error(err)
	} else if !strings.Contains(fmt.Sprint(err), s.fault) {
		s.Errorf("the verdict does not say %q: %v", s.fault, err)
	}
}

func (s *stream) judge() (string, error) {
	s.ledger.Acknowledged = slices.DeleteFunc(s.ledger.Acknowledged, func(job delivery.Job) bool { return s.excused[job] })
	summary, err := s.ledger.Judge(s.sent - len(s.excused))
	return summary, errors.Join(err, s.problem)
}
