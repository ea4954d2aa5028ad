package programs

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"covey/tests/programs/wire"
)

// feature describes a stream. Publisher and subscriber have durable sessions unless prepare changes that.
type feature struct {
	name, scheme string
	version, qos byte
	prepare      func(*stream)
	// fault is what the verdict has to say about a fault that prepare has planted.
	fault string
}

var features = []feature{
	{"qos0-5", "mqtt", 5, 0, (*stream).transient, ""},
	{"qos0-4", "mqtt", 4, 0, (*stream).transient, ""},
	{"qos1-5", "mqtt", 5, 1, nil, ""},
	{"qos1-4", "mqtt", 4, 1, nil, ""},
	{"qos2-5", "mqtt", 5, 2, nil, ""},
	{"qos2-4", "mqtt", 4, 2, nil, ""},
	{"qos2-half-done", "mqtt", 5, 2, (*stream).halfDone, ""},
	{"tls", "mqtts", 5, 2, nil, ""},
	{"ws", "ws", 4, 2, nil, ""},
	{"wss", "wss", 5, 2, nil, ""},
	{"proxy", "proxy", 5, 2, nil, ""},
	{"scram", "mqtt", 5, 2, func(s *stream) { s.publisher.usesScram, s.subscriber.usesScram = true, true }, ""},
	{"transient-qos1", "mqtt", 4, 1, (*stream).transient, ""},
	{"transient-qos2", "mqtt", 5, 2, (*stream).transient, ""},
	{"retained", "mqtt", 5, 2, (*stream).retained, ""},
	{"will", "mqtt", 4, 2, func(s *stream) { s.wills(0) }, ""},
	{"will-delay", "mqtt", 5, 2, func(s *stream) { s.wills(2) }, ""},
	{"shared", "mqtt", 5, 1, (*stream).shared, ""},
	{"aliases", "mqtt", 5, 1, (*stream).aliases, ""},
	{"identifiers", "mqtt", 5, 1, (*stream).identifiers, ""},
	{"options", "mqtt", 5, 1, (*stream).options, ""},
	{"properties", "mqtt", 5, 1, (*stream).properties, ""},
	{"request", "mqtt", 5, 2, (*stream).request, ""},
	{"flow-control", "mqtt", 5, 1, (*stream).flowControl, ""},
	{"takeover", "mqtt", 5, 2, (*stream).takeover, ""},
	{"offline-queue", "mqtt", 4, 2, (*stream).offlineQueue, ""},
	{"expiry", "mqtt", 5, 1, (*stream).expiry, ""},

	{"planted-loss", "mqtt", 5, 1, func(s *stream) { s.transient(); s.plant(true) }, "1 acknowledged jobs never arrived"},
	{"planted-double", "mqtt", 5, 2, (*stream).plantNewIDs, "arrived twice"},
	{"planted-property", "mqtt", 5, 1, func(s *stream) { s.properties(); s.plant(false) }, "property 0x01"},
}

// plant loses the first message after the last kill: all of it, or only its properties.
func (s *stream) plant(losesAll bool) {
	arrive, victim := s.arrive, ""
	s.after = func() {
		if stage, _ := s.outage.now(); stage == len(stages)-1 {
			s.listen()
			victim = strconv.Itoa(s.sent + 1)
		}
	}
	s.arrive = func(c *client, p wire.Packet) {
		if p.Payload != victim {
			arrive(c, p)
		} else if !losesAll {
			p.Properties = nil
			arrive(c, p)
		}
	}
}

// plantNewIDs has the publisher repeat its messages under other packet ids, so that the brokers deliver them again.
func (s *stream) plantNewIDs() {
	s.halfDone()
	resume := s.after
	s.after = func() {
		if c := s.publisher; c.broker != s.home(c) {
			for at := range c.pending {
				c.lastID++
				c.pending[at].ID = c.lastID
			}
		}
		resume()
	}
}

// halfDone makes certain what is only likely in other streams: each kill finds messages that have arrived, while the
// publisher has not read their PUBREC and the subscriber has not sent its own.
func (s *stream) halfDone() {
	s.before = func() {
		s.listen()
		s.publish()
		s.clients = []*client{s.subscriber}
		s.until("the last burst", s.listen, func() bool { return s.reached == s.sent })
		s.clients = nil
	}
	s.after = func() { s.clients = []*client{s.publisher, s.subscriber} }
}

// attach gives each message these properties.
func (s *stream) attach(properties ...wire.Property) {
	s.compose = func(payload string) wire.Packet { return message(s.topic, payload, s.qos, properties...) }
}

// require demands these properties of each message that arrives.
func (s *stream) require(properties ...wire.Property) {
	s.inspect(func(_ *client, p wire.Packet) {
		err := lacks(p, properties...)
		s.check(err == nil, "%v", err)
	})
}

// transient lets the sessions end with their connections. A publisher at QoS 2 needs its session to repeat a message.
func (s *stream) transient() {
	s.subscriber.login.Clean, s.subscriber.properties = true, nil
	if s.qos < 2 {
		s.publisher.login.Clean, s.publisher.properties = true, nil
	}
}

// retained demands that a new subscriber gets the last message of the stream, and those retained before earlier kills.
func (s *stream) retained() {
	s.compose = func(payload string) wire.Packet { return retain(message(s.topic, payload, s.qos)) }
	// A message that is published just after the SUBACK may also come as a retained one.
	s.subscribe = func(c *client) { c.subscribe(s.topic+"/#", s.qos|wire.RetainedNever) }
	s.inspect(func(_ *client, p wire.Packet) { s.check(!p.Retain, "the live message %q has RETAIN", p.Payload) })
	var kept []wire.Packet
	s.before = func() {
		kept = append(kept, retain(message(fmt.Sprint(s.topic, "/", len(kept)), "1", s.qos)))
		s.publisher.publish(kept[len(kept)-1])
	}
	s.after = func() {
		s.listen()
		visitor := s.client("visitor").connect(s.home(s.subscriber)).subscribe(s.topic+"/#", s.qos)
		visitor.expect(append(slices.Clone(kept), s.compose(strconv.Itoa(s.sent)))...)
		visitor.disconnect()
	}
}

// wills has clients at the broker of the publisher, which are gone when the stage changes: with that broker, or just after
// the other one. Without a delay, in seconds, their sessions are transient.
func (s *stream) wills(delay int) {
	if delay > 0 {
		s.publisher.withWill(message(s.topic, "the will of a client that came back", s.qos, wire.WillDelay.Number(long)))
	}
	var alive []*client
	s.before = func() {
		// So many that they are in several shards.
		for number := range 8 {
			name := fmt.Sprint(s.sent, "-", number)
			c := s.client(name).withWill(message(s.topic+"/"+name, "1", s.qos, wire.WillDelay.Number(delay)))
			if delay > 0 {
				c.lasting(long)
			}
			alive = append(alive, c.connect(s.home(s.publisher)))
		}
	}
	s.after = func() {
		for _, c := range alive {
			c.conn.Close()
			s.owe(*c.login.Will)
		}
		alive = nil
	}
	s.inspect(func(_ *client, p wire.Packet) {
		_, began := s.outage.now()
		isAlive := len(alive) > 0 && alive[0].broker == s.home(s.publisher)
		isDue := !isAlive && time.Since(began) >= time.Duration(delay)*time.Second
		s.check(p.Topic == s.topic || isDue, "the will on %s is early", p.Topic)
	})
}

// shared has a durable and a transient member, and demands that both get messages in each stage.
func (s *stream) shared() {
	s.join("transient")
	s.ledger.Unordered = true
	s.subscribe = func(c *client) { c.subscribe("$share/group/"+s.topic, s.qos) }
	served := map[*client]bool{}
	s.inspect(func(c *client, _ wire.Packet) { served[c] = true })
	s.after = func() {
		s.listen()
		clear(served)
		s.until("messages at both members", s.round, func() bool { return len(served) == 2 })
	}
}

// aliases has aliases in both directions. The client fails on one of an earlier connection.
func (s *stream) aliases() {
	s.publisher.usesAlias = true
	s.subscriber.with(wire.TopicAliasMaximum.Number(1))
	s.require(wire.TopicAlias.Number(1))
	s.after = func() {
		s.flow()
		s.check(s.subscriber.shortened > 0, "all messages came with their topic")
	}
}

func (s *stream) identifiers() {
	low, high := wire.SubscriptionID.Number(7), wire.SubscriptionID.Number(70000)
	s.subscribe = func(c *client) { c.subscribe(s.topic, s.qos, low).subscribe(s.topic+"/#", s.qos, high) }
	s.require(low, high)
}

// options demands that the session keeps No Local and Retain As Published, and knows that its subscription is not new.
func (s *stream) options() {
	options := s.qos | wire.NoLocal | wire.RetainAsPublished
	s.compose = func(payload string) wire.Packet { return retain(message(s.topic, payload, s.qos)) }
	s.subscribe = func(c *client) {
		s.publisher.publish(retain(message(s.topic+"/old", "an unwanted retained message", s.qos)))
		c.subscribe(s.topic+"/#", options|wire.RetainedNever)
	}
	s.inspect(func(_ *client, p wire.Packet) { s.check(p.Retain, "%q has lost RETAIN", p.Payload) })
	s.after = func() {
		s.subscriber.publish(message(s.topic, "the subscriber's own message", s.qos))
		s.flow()
		s.subscriber.subscribe(s.topic+"/#", options|wire.RetainedIfNew)
	}
}

func (s *stream) properties() {
	all := append(wire.Properties{wire.PayloadFormat.Number(1), wire.ContentType.Text("text/plain")}, labels...)
	s.attach(all...)
	s.require(all...)
}

// request has the subscriber answer each message. The answers are counted too.
func (s *stream) request() {
	answers := wire.ResponseTopic.Text(s.topic + "-answers")
	correlation := func(payload string) wire.Property { return wire.CorrelationData.Text("\xff" + payload) }
	s.compose = func(payload string) wire.Packet {
		return message(s.topic, payload, s.qos, answers, correlation(payload))
	}
	s.subscribe = func(c *client) {
		c.subscribe(s.topic, s.qos)
		s.publisher.subscribe(answers.Text, s.qos)
	}
	s.inspect(func(c *client, p wire.Packet) {
		err := lacks(p, correlation(p.Payload))
		if s.check(err == nil, "%v", err); c == s.subscriber {
			c.request(message(p.Properties.Get(wire.ResponseTopic).Text, p.Payload, s.qos, p.Properties.All(wire.CorrelationData)...))
		}
	})
}

// flowControl has a Receive Maximum below a burst, which has to be reached. The client fails if it is exceeded.
func (s *stream) flowControl() {
	c := s.subscriber.with(wire.ReceiveMaximum.Number(burst - 1))
	s.after = func() {
		// Rounds need not fill the window: each may acknowledge one message and read one, while the next is on its way.
		s.queue()
		for len(c.inFlight) < burst-1 {
			c.step()
		}
	}
}

// takeover takes the subscriber's session from its open connection to the other broker and back, with messages in flight.
func (s *stream) takeover() {
	s.after = func() {
		s.round()
		for _, broker := range []int{s.home(s.publisher), s.home(s.subscriber)} {
			former := *s.subscriber
			s.connect(s.subscriber, broker)
			former.ended(takenOver)
		}
	}
}

// offlineQueue has the subscriber offline, with a queue, whenever the stage changes.
func (s *stream) offlineQueue() {
	s.before = func() {
		s.subscriber.disconnect()
		s.clients = []*client{s.publisher}
		s.queue()
	}
	s.after = func() {
		s.queue()
		s.connect(s.subscriber, s.home(s.subscriber))
		s.clients = append(s.clients, s.subscriber)
	}
}

// queue publishes a burst, however far the subscriber is behind, and waits until it is acknowledged.
func (s *stream) queue() {
	s.publish()
	s.listen()
}

// expiry demands that a message expires in an offline queue, and that those beside it say what is left of their time.
func (s *stream) expiry() {
	s.offlineQueue()
	s.attach(wire.MessageExpiry.Number(long))
	leave, resume, aged := s.before, s.after, ""
	s.before = func() {
		leave()
		s.publisher.publish(message(s.topic, "an expired message", s.qos, wire.MessageExpiry.Number(1)))
		aged = strconv.Itoa(s.sent)
	}
	s.after = func() {
		age(s.queue)
		resume()
	}
	s.inspect(func(_ *client, p wire.Packet) {
		left := p.Properties.Get(wire.MessageExpiry).Number
		s.check(left > 0 && left <= long && (p.Payload != aged || left < long), "%q has %d of %d s left", p.Payload, left, long)
	})
}
