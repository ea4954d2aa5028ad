package programs

import (
	"fmt"
	"testing"
	"time"

	"covey/tests/programs/wire"
)

// marker is the payload of a message that is sent after those that must not arrive.
const marker = "marker"

// labels are user properties that are not sorted, with one key twice.
var labels = wire.Properties{wire.User("site", "north"), wire.User("line", "7"), wire.User("site", "hall")}

// scenarios are the situations that Eclipse's paho.mqtt.testing puts a broker in. docs/conformance.md has their names there.
var scenarios = []struct {
	name string
	// since is the version of MQTT that the scenario needs: 4 is 3.1.1.
	since byte
	run   func(scenario)
}{
	{"basics", 4, scenario.basics},
	{"retained", 4, scenario.retained},
	{"will", 4, scenario.will},
	{"empty-id", 4, scenario.emptyID},
	{"offline-queue", 4, scenario.offlineQueue},
	{"overlap", 4, scenario.overlap},
	{"keep-alive", 4, scenario.keepAlive},
	{"redelivery", 4, scenario.redelivery},
	{"denied", 4, scenario.denied},
	{"dollar", 4, scenario.dollar},
	{"unsubscribe", 4, scenario.unsubscribe},
	{"session-expiry", 5, scenario.sessionExpiry},
	{"user-properties", 5, func(s scenario) { s.carries(labels...) }},
	{"payload-format", 5, func(s scenario) { s.carries(wire.PayloadFormat.Number(1), wire.ContentType.Text("text/csv")) }},
	{"message-expiry", 5, scenario.messageExpiry},
	{"options", 5, scenario.options},
	{"assigned-id", 5, scenario.assignedID},
	{"identifiers", 5, scenario.identifiers},
	{"request", 5, scenario.request},
	{"client-alias", 5, scenario.clientAlias},
	{"broker-alias", 5, scenario.brokerAlias},
	{"packet-size", 5, scenario.packetSize},
	{"keep-alive-cap", 5, scenario.keepAliveCap},
	{"client-window", 5, scenario.clientWindow},
	{"broker-window", 5, scenario.brokerWindow},
	{"will-delay", 5, scenario.willDelay},
	{"shared", 5, scenario.shared},
}

// TestScenarios runs the scenarios side by side, before the programs take the processors.
func TestScenarios(t *testing.T) {
	for _, one := range scenarios {
		for version := one.since; version <= 5; version++ {
			t.Run(fmt.Sprintf("%s-%d", one.name, version), func(t *testing.T) {
				t.Parallel()
				one.run(newScenario(t, version))
			})
		}
	}
}

// scenario is one scenario in one version of MQTT.
type scenario struct {
	*testing.T
	version byte
	// topic and those below it are used by no other test.
	topic string
	// publisher is connected to broker 0. Subscribers use the other two.
	publisher *client
}

func newScenario(t *testing.T, version byte) scenario {
	return scenario{t, version, "programs/" + t.Name(), newClient(t, brokers, version, "publisher").connect(0)}
}

func (s scenario) client(name string) *client {
	return newClient(s.T, brokers, s.version, name)
}

// subscriber returns a client of broker 1 that has subscribed to all topics of the scenario.
func (s scenario) subscriber() *client {
	s.Helper()
	return s.client("subscriber").connect(1).subscribe(s.topic+"/#", 2)
}

// eachQoS returns three messages, whose QoS is their index and the last level of their topic.
func (s scenario) eachQoS(properties ...wire.Property) (messages []wire.Packet) {
	for qos := range byte(3) {
		messages = append(messages, message(fmt.Sprint(s.topic, "/", qos), fmt.Sprint("at ", qos), qos, properties...))
	}
	return messages
}

// deliver publishes messages and demands that they are the next to arrive.
func (s scenario) deliver(to *client, messages ...wire.Packet) []wire.Packet {
	s.Helper()
	s.publisher.publish(messages...)
	return to.expect(messages...)
}

// nothingElse demands that a marker on the topic of the scenario is the next message.
func (s scenario) nothingElse(at *client) {
	s.Helper()
	s.deliver(at, message(s.topic, marker, 1))
}

// nothingRetained demands that a retained marker is the next message. A live one might overtake retained messages.
func (s scenario) nothingRetained(at *client) {
	s.Helper()
	kept := retain(message(fmt.Sprint(s.topic, "-marker/", s.publisher.lastID), marker, 1))
	s.publisher.publish(kept)
	at.subscribe(kept.Topic, 1).expect(kept)
}

// keep publishes a retained message at each QoS and returns them.
func (s scenario) keep() (kept []wire.Packet) {
	s.Helper()
	for _, p := range s.eachQoS(labels...) {
		kept = append(kept, retain(p))
	}
	s.publisher.publish(kept...)
	return kept
}

// carries demands that a message arrives once at each QoS, with these properties.
func (s scenario) carries(properties ...wire.Property) {
	subscriber := s.subscriber()
	s.deliver(subscriber, s.eachQoS(properties...)...)
	s.nothingElse(subscriber)
}

func (s scenario) basics() {
	s.carries()
	c := s.client("twice")
	c.connect(1).disconnect()
	c.resume(2, false).send(wire.Packet{Kind: wire.Connect, Login: &c.login})
	c.ended(protocolError)
	c.login.Protocol = "AMQP"
	answer := c.try(1)
	c.demand(answer.Kind == 0 || answer.Code != 0, "another protocol was accepted")
	c.ended(0)
}

func (s scenario) retained() {
	kept := s.keep()
	early := s.subscriber()
	early.expect(kept...)
	s.nothingRetained(early)
	for _, p := range kept {
		p.Payload = ""
		s.publisher.publish(p)
	}
	s.nothingRetained(s.client("late").connect(2).subscribe(s.topic+"/+", 2))
}

func (s scenario) will() {
	subscriber, will := s.subscriber(), message(s.topic, "gone", 2, labels...)
	s.client("gone").withWill(will).connect(2).conn.Close()
	subscriber.expect(will)
	s.nothingElse(subscriber)
}

func (s scenario) emptyID() {
	c := s.client("")
	c.login.ClientID = ""
	c.resume(1, false).disconnect()
	if c.login.Clean = false; s.version == 5 {
		c.resume(2, false)
		return
	}
	answer := c.try(2)
	c.demand(answer.Code == badIDOf311, "a durable session without an id got %+v", answer)
}

// sleeper returns an offline client whose session has subscribed to all topics of the scenario.
func (s scenario) sleeper() *client {
	s.Helper()
	c := s.client("sleeper").lasting(long)
	c.connect(1).subscribe(s.topic+"/#", 2).disconnect()
	return c
}

func (s scenario) offlineQueue() {
	sleeper, messages := s.sleeper(), s.eachQoS()
	s.publisher.publish(messages...)
	sleeper.resume(2, true).expect(messages[1:]...)
	s.nothingElse(sleeper)
}

func (s scenario) overlap() {
	subscriber := s.subscriber().subscribe(s.topic+"/+", 1)
	s.deliver(subscriber, message(s.topic+"/both", "once, at the higher QoS", 2))
	s.nothingElse(subscriber)
}

// notBefore demands that at least so much time has passed.
func (s scenario) notBefore(start time.Time, least time.Duration) {
	s.Helper()
	if passed := time.Since(start); passed < least {
		s.Errorf("it took %v instead of at least %v", passed, least)
	}
}

func (s scenario) keepAlive() {
	subscriber, will := s.subscriber(), message(s.topic, "silent", 1, labels...)
	silent, start := s.client("silent").withWill(will), time.Now()
	silent.login.KeepAlive = 2
	silent.connect(2)
	subscriber.expect(will)
	s.notBefore(start, 3*time.Second)
	silent.ended(keepAliveTimeout)
	s.nothingElse(subscriber)
}

func (s scenario) redelivery() {
	c, messages := s.sleeper().connect(1), s.eachQoS()[1:]
	c.holds = true
	first := s.deliver(c, messages...)
	c.disconnect()
	// Otherwise the client would hide the repeat of QoS 2.
	clear(c.unreleased)
	for at, again := range c.resume(2, true).expect(messages...) {
		c.demand(again.Dup && again.ID == first[at].ID, "%+v came again as %+v", first[at], again)
	}
	s.nothingElse(c)
}

// denied expects 0x87 in MQTT 5, which names the reason. paho.mqtt.testing accepts only 0x80 there too.
func (s scenario) denied() {
	subscriber := s.subscriber()
	code := subscriber.ask(wire.Packet{Kind: wire.Subscribe, Topic: "programs/denied", QoS: 2})
	subscriber.demand(code == map[byte]byte{4: subscribeFailure, 5: notAuthorized}[s.version], "SUBACK with 0x%02x", code)
	s.publisher.publish(message("programs/denied", "secret", 1))
	s.nothingElse(subscriber)
}

func (s scenario) dollar() {
	rest := "/dollar/" + s.Name()
	wild, exact := s.client("wild").connect(1).subscribe("+"+rest, 2), s.client("exact").connect(1).subscribe("$app"+rest, 2)
	s.deliver(exact, message("$app"+rest, "not for wildcards", 1))
	s.deliver(wild, message("app"+rest, marker, 1))
}

func (s scenario) unsubscribe() {
	c := s.client("subscriber").connect(1).subscribe(s.topic+"/left", 2).subscribe(s.topic+"/kept", 2).subscribe(s.topic, 2)
	code := c.ask(wire.Packet{Kind: wire.Unsubscribe, Topic: s.topic + "/left"})
	c.demand(code == 0, "UNSUBACK with 0x%02x", code)
	s.publisher.publish(message(s.topic+"/left", "unwanted", 1))
	s.deliver(c, message(s.topic+"/kept", "wanted", 1))
	s.nothingElse(c)
}
