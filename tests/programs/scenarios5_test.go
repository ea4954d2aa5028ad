package programs

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"covey/tests/programs/wire"
)

func (s scenario) sessionExpiry() {
	none := s.client("none").lasting(0)
	none.resume(1, false).subscribe(s.topic, 2).disconnect()
	none.resume(2, false)

	kept, extended := s.sleeper(), s.client("extended").lasting(1)
	extended.connect(1).disconnect(wire.SessionExpiry.Number(long))

	// A will with a longer delay tells when its session has ended.
	subscriber := s.subscriber()
	brief := s.client("brief").lasting(3).withWill(message(s.topic, "ended", 1, wire.WillDelay.Number(long))).connect(2)
	start := time.Now()
	brief.conn.Close()
	subscriber.expect(message(s.topic, "ended", 1))
	s.notBefore(start, 3*time.Second)
	brief.resume(1, false)

	kept.resume(2, true)
	extended.resume(2, true).disconnect(wire.SessionExpiry.Number(0))
	extended.resume(1, false)
}

func (s scenario) messageExpiry() {
	sleeper := s.sleeper()
	brief := wire.MessageExpiry.Number(1)
	s.publisher.publish(message(s.topic, "expired", 1, brief), message(s.topic, "expired", 2, brief))
	s.publisher.publish(s.eachQoS(wire.MessageExpiry.Number(long))[1:]...)
	age(func() { s.publisher.publish(message(s.topic, marker, 1)) })
	for _, p := range sleeper.resume(2, true).expect(s.eachQoS()[1:]...) {
		left := p.Properties.Get(wire.MessageExpiry).Number
		sleeper.demand(left > 1 && left < long, "%d of %d s are left", left, long)
	}
	sleeper.expect(message(s.topic, marker, 1))
}

func (s scenario) options() {
	own := message(s.topic, "own", 1)
	local := s.client("local").connect(1).subscribe(s.topic, 2|wire.NoLocal|wire.RetainedNever)
	other := s.client("other").connect(2).subscribe(s.topic, 2|wire.NoLocal|wire.RetainAsPublished|wire.RetainedNever)
	local.publish(own)
	other.expect(own)
	flagged := message(s.topic, "flagged", 1)
	s.deliver(other, retain(flagged))
	local.expect(flagged)

	kept := s.keep()
	// What the first and the second SUBSCRIBE get.
	for handling, answers := range map[byte][2][]wire.Packet{0: {kept, kept}, wire.RetainedIfNew: {kept}, wire.RetainedNever: {}} {
		c := s.client(fmt.Sprint("handling-", handling)).connect(1)
		for _, want := range answers {
			c.subscribe(s.topic+"/+", 2|handling).expect(want...)
			s.nothingRetained(c)
		}
	}
}

func (s scenario) assignedID() {
	seen := []string{""}
	for broker := range brokers.Brokers {
		c := s.client("")
		c.login.ClientID = ""
		id := c.connect(broker).connack.Properties.Get(wire.AssignedClientID).Text
		c.demand(!slices.Contains(seen, id), "the assigned id is %q", id)
		seen = append(seen, id)
	}
}

func (s scenario) identifiers() {
	low, high, highest := wire.SubscriptionID.Number(1), wire.SubscriptionID.Number(300), wire.SubscriptionID.Number(1<<28-1)
	one := s.client("one").connect(1).subscribe(s.topic, 2, highest)
	two := s.client("two").connect(2).subscribe(s.topic, 2, low).subscribe(s.topic+"/#", 2, high)
	s.publisher.publish(message(s.topic, "named", 1))
	one.expect(message(s.topic, "named", 1, highest))
	two.expect(message(s.topic, "named", 1, low, high))
	s.nothingElse(two)
}

func (s scenario) request() {
	answers, correlation := s.topic+"-answers", wire.CorrelationData.Text("\x00\xff7")
	s.publisher.subscribe(answers, 2)
	responder := s.subscriber()
	got := s.deliver(responder, message(s.topic, "question", 1, wire.ResponseTopic.Text(answers), correlation))[0].Properties
	responder.publish(message(got.Get(wire.ResponseTopic).Text, "answer", 1, got.Get(wire.CorrelationData)))
	s.publisher.expect(message(answers, "answer", 1, correlation))
}

func (s scenario) clientAlias() {
	subscriber, c := s.subscriber(), s.client("aliasing").lasting(long).connect(2)
	maximum := c.connack.Properties.Get(wire.TopicAliasMaximum).Number
	c.demand(maximum == 8, "Topic Alias Maximum is %d, not that of the manifest", maximum)
	alias := wire.TopicAlias.Number(maximum)
	c.publish(message(s.topic, "named", 1, alias), message("", "short", 1, alias))
	subscriber.expect(message(s.topic, "named", 1), message(s.topic, "short", 1))
	c.disconnect()
	c.resume(2, true).send(message("", "alias of the former connection", 0, alias))
	c.ended(protocolError)
	for _, invalid := range []int{0, maximum + 1} {
		c.connect(2).send(message(s.topic, "invalid alias", 0, wire.TopicAlias.Number(invalid)))
		c.ended(aliasInvalid)
	}
	s.nothingElse(subscriber)
}

// brokerAlias relies on the client, which fails on an alias above its maximum.
func (s scenario) brokerAlias() {
	silent := s.subscriber()
	unwilling := s.client("unwilling").with(wire.TopicAliasMaximum.Number(0)).connect(1).subscribe(s.topic+"/#", 2)
	willing := s.client("willing").with(wire.TopicAliasMaximum.Number(1)).connect(2).subscribe(s.topic+"/#", 2)
	for qos := range byte(3) {
		p := message(s.topic, "same topic", qos)
		s.deliver(willing, p)
		silent.expect(p)
		unwilling.expect(p)
	}
	willing.demand(willing.shortened == 2, "%d of 3 messages came without their topic", willing.shortened)
	s.deliver(willing, message(s.topic+"/other", "no alias is left", 1))
}

func (s scenario) packetSize() {
	small := s.client("small").with(wire.MaximumPacketSize.Number(128)).connect(1).subscribe(s.topic, 2)
	s.deliver(small, message(s.topic, strings.Repeat("x", 64), 0))
	s.publisher.publish(message(s.topic, strings.Repeat("x", 128), 1))
	s.nothingElse(small)
	maximum := s.publisher.connack.Properties.Get(wire.MaximumPacketSize).Number
	s.publisher.send(message(s.topic, strings.Repeat("x", maximum), 0))
	s.publisher.ended(packetTooLarge)
}

func (s scenario) keepAliveCap() {
	for asked, want := range map[uint16]int{0: 60, 120: 60, 30: 0} {
		c := s.client(fmt.Sprint(asked))
		c.login.KeepAlive = asked
		got := c.connect(1).connack.Properties.Get(wire.ServerKeepAlive).Number
		c.demand(got == want, "Server Keep Alive is %d instead of %d", got, want)
	}
}

// clientWindow relies on the client, which fails on a message above its Receive Maximum.
func (s scenario) clientWindow() {
	c := s.client("slow").with(wire.ReceiveMaximum.Number(2)).connect(1).subscribe(s.topic, 2)
	c.holds = true
	s.deliver(c, message(s.topic, "first", 1), message(s.topic, "second", 1))
	waiting := []wire.Packet{message(s.topic, "third", 1), message(s.topic, "fourth", 1)}
	s.publisher.publish(waiting...)
	for _, p := range waiting {
		// The messages have reached the client's broker. No marker could pass them, but a SUBACK does.
		c.subscribe(s.topic+"/"+p.Payload, 0)
		c.acknowledge(1)
		c.expect(p)
	}
}

func (s scenario) brokerWindow() {
	c := s.publisher
	for range c.connack.Properties.Get(wire.ReceiveMaximum).Number {
		c.request(message(s.topic, "never released", 2))
	}
	for range c.pending {
		answer := c.read()
		c.demand(answer.Kind == wire.Pubrec && answer.Code < 0x80, "a message within the maximum got %+v", answer)
	}
	c.request(message(s.topic, "one too many", 2))
	c.ended(receiveMaximumExceeded)
}

// willDelay demands that a will waits for its delay or for the end of its session, whichever comes first.
func (s scenario) willDelay() {
	subscriber := s.subscriber()
	for _, seconds := range []struct{ delay, expiry int }{{2, long}, {long, 0}, {long, 2}} {
		name := fmt.Sprint(seconds.delay, "-", seconds.expiry)
		c := s.client(name).lasting(seconds.expiry).withWill(message(s.topic, name, 1, wire.WillDelay.Number(seconds.delay))).connect(2)
		start := time.Now()
		c.conn.Close()
		subscriber.expect(message(s.topic, name, 1))
		s.notBefore(start, time.Duration(min(seconds.delay, seconds.expiry))*time.Second)
	}
	s.nothingElse(subscriber)
}

func (s scenario) shared() {
	jobs := s.topic + "/jobs"
	members := []*client{s.client("one").connect(1), s.client("two").connect(2)}
	for _, member := range members {
		member.subscribe("$share/group/"+jobs, 1).subscribe(s.topic, 2)
	}
	members[1].expect(s.deliver(members[0], message(s.topic, "for both", 0))...)
	want := numbers(10)
	for number, payload := range want {
		s.publisher.publish(message(jobs, payload, byte(number%2)))
	}
	// Members take turns, so each gets some of these.
	for range 10 {
		s.publisher.publish(message(jobs, marker, 1))
	}
	var got []string
	for _, member := range members {
		for p := member.next(); p.Payload != marker; p = member.next() {
			got = append(got, p.Payload)
		}
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		s.Errorf("the members got %v", got)
	}
}
