package programs

import (
	"fmt"
	"sort"
	"testing"
	"time"

	"covey/tests/programs/protocol"
)

// Reason codes of MQTT 5, and codes of MQTT 3.1.1.
const (
	badIDOf311             = 0x02
	unavailableOf311       = 0x03
	badPasswordOf311       = 0x04
	noSubscribers          = 0x10
	subscribeFailure       = 0x80
	protocolError          = 0x82
	badPassword            = 0x86
	notAuthorized          = 0x87
	unavailable            = 0x88
	keepAliveTimeout       = 0x8d
	takenOver              = 0x8e
	receiveMaximumExceeded = 0x93
	aliasInvalid           = 0x94
	packetTooLarge         = 0x95
)

// isUnavailable returns whether a CONNACK asks the client to come again, as during an election on a busy machine.
func isUnavailable(code int) bool {
	return code == unavailable || code == unavailableOf311
}

// age lets the messages in a queue grow older than a second; write has to add one to it. A plain sleep would not do: a new
// leader of the shard continues from the time of the last write.
func age(write func()) {
	for range 6 {
		time.Sleep(400 * time.Millisecond)
		write()
	}
}

// ensureOffline resumes a session, and waits until the broker has closed that connection. Most programs do not wait for that, and
// a message that was sent to their connection meanwhile would not expire.
func ensureOffline(t *testing.T, brokers *cluster, clientID string) {
	t.Helper()
	c := newClient(t, brokers, 5, "").lasting(long)
	c.login.ClientID = clientID
	c.resume(0, true).disconnect()
}

// run is one case with one program over one transport.
type run struct {
	*testing.T
	brokers *cluster
	program *program
	scheme  string
	version int
	// topic and id are used by no other run.
	topic, id string
}

// cases is what each client program goes through.
var cases = []struct {
	name string
	// since is the version of MQTT that the case needs: 4 is 3.1.1.
	since int
	run   func(run)
}{
	{"connect", 4, connect},
	{"refuse", 4, refuse},
	{"qos0", 4, func(r run) { deliver(r, 0) }},
	{"qos1", 4, func(r run) { deliver(r, 1) }},
	{"qos2", 4, func(r run) { deliver(r, 2) }},
	{"retained", 4, retained},
	{"will", 4, will},
	{"resume", 4, resume},
	{"takeover", 4, takeover},
	{"shared", 5, shared},
	{"expiry", 5, expiry},
	{"alias", 5, alias},
	{"flow", 5, flow},
	{"request", 5, request},
}

// login returns the options of a connection that starts a session and ends it.
func (r run) login() protocol.Login {
	user := r.brokers.Users[0]
	return protocol.Login{
		Authority: r.brokers.authority, Version: r.version, Clean: true, User: user.Username, Password: user.Password,
	}
}

// try connects to one of the three brokers, again while it is unavailable, and returns its answer.
// The name is part of the client id.
func (r run) try(name string, broker int, login protocol.Login) (*link, protocol.Event) {
	r.Helper()
	login.URL = r.brokers.url(broker, r.scheme)
	login.ID = r.id + "-" + name
	for attempt, deadline := 0, time.Now().Add(patience); ; attempt++ {
		l, answer := r.program.link(r.T, fmt.Sprintf("%s-%d-%d", login.ID, broker, attempt), login)
		if !isUnavailable(answer.Codes[0]) || time.Now().After(deadline) {
			return l, answer
		}
		time.Sleep(pause)
	}
}

// connect connects to one of the three brokers, and fails if it refuses.
func (r run) connect(name string, broker int, login protocol.Login) *link {
	r.Helper()
	l, answer := r.try(name, broker, login)
	if answer.Codes[0] != 0 {
		r.Fatalf("%s: CONNACK with 0x%02x", name, answer.Codes[0])
	}
	return l
}

// message returns a message at QoS 1 on the topic of the run.
func (r run) message(payload string) protocol.Message {
	return protocol.Message{Topic: r.topic, Payload: payload, QoS: 1}
}

// connect demands that every broker accepts the program, with a new session.
func connect(r run) {
	for broker := range r.brokers.Brokers {
		l, answer := r.try("any", broker, r.login())
		if answer.Codes[0] != 0 || answer.SessionPresent {
			r.Fatalf("broker %d answered %+v", broker, answer)
		}
		l.disconnect()
	}
}

// refuse demands that the program learns why it may not enter, subscribe or publish.
func refuse(r run) {
	stranger := r.login()
	stranger.Password = "wrong"
	_, answer := r.try("stranger", 0, stranger)
	// Some libraries translate the return codes of MQTT 3.1.1 to those of MQTT 5.
	if code := answer.Codes[0]; code != badPassword && (r.version == 5 || code != badPasswordOf311) {
		r.Errorf("a wrong password got 0x%02x", code)
	}
	l := r.connect("member", 0, r.login())
	want := map[int]int{4: subscribeFailure, 5: notAuthorized}[r.version]
	if answer := l.do(protocol.Command{Do: "subscribe", Filter: "secret/#"}); answer.Codes[0] != want {
		r.Errorf("a forbidden SUBSCRIBE got 0x%02x", answer.Codes[0])
	}
	if r.version == 5 {
		secret := []protocol.Message{{Topic: "secret/1", Payload: "x", QoS: 1}}
		if answer := l.do(protocol.Command{Do: "publish", Messages: secret}); answer.Codes[0] != notAuthorized {
			r.Errorf("a forbidden PUBLISH got 0x%02x", answer.Codes[0])
		}
	}
	l.disconnect()
}

// deliver demands that messages get from one broker to another, once and in order.
func deliver(r run, qos byte) {
	subscriber, publisher := r.connect("subscriber", 0, r.login()), r.connect("publisher", 1, r.login())
	subscriber.subscribe(r.topic, qos)
	var messages []protocol.Message
	for _, payload := range []string{"one", "two", "three"} {
		messages = append(messages, protocol.Message{Topic: r.topic, Payload: payload, QoS: qos})
	}
	publisher.publish(messages...)
	for _, message := range subscriber.expect("one", "two", "three") {
		if message.Topic != r.topic || message.QoS != qos || message.Retain {
			r.Errorf("arrived as %+v", message)
		}
	}
	subscriber.disconnect()
	publisher.disconnect()
}

// retained demands that later subscribers get the last retained message, until an empty one removes it.
func retained(r run) {
	publisher := r.connect("publisher", 1, r.login())
	keep := func(payload string) {
		publisher.publish(protocol.Message{Topic: r.topic, Payload: payload, QoS: 1, Retain: true})
	}
	keep("old")
	keep("new")
	early := r.connect("early", 0, r.login())
	early.subscribe(r.topic, 1)
	if message := early.expect("new")[0]; !message.Retain {
		r.Error("the message is not marked as retained")
	}
	keep("")
	early.expect("")
	late := r.connect("late", 2, r.login())
	late.subscribe(r.topic, 1)
	publisher.publish(r.message("live"))
	late.expect("live")
	for _, l := range []*link{publisher, early, late} {
		l.disconnect()
	}
}

// will demands that the will of a client that is gone is published.
func will(r run) {
	mourner := r.connect("mourner", 0, r.login())
	mourner.subscribe(r.topic, 1)
	login := r.login()
	last := r.message("gone")
	login.Will = &last
	r.connect("gone", 1, login).do(protocol.Command{Do: "drop"})
	mourner.expect("gone")
	mourner.disconnect()
}

// sleeper returns the options of a connection whose session lasts.
func (r run) sleeper() protocol.Login {
	login := r.login()
	login.Clean = false
	if r.version == 5 {
		login.Expiry = 600
	}
	return login
}

// resume demands that a session is continued on another broker, with the messages of the meantime.
func resume(r run) {
	before := r.connect("sleeper", 0, r.sleeper())
	before.subscribe(r.topic, 1)
	before.disconnect()
	publisher := r.connect("publisher", 1, r.login())
	publisher.publish(r.message("one"), r.message("two"), r.message("three"))
	after, answer := r.try("sleeper", 2, r.sleeper())
	if !answer.SessionPresent {
		r.Error("there is no session")
	}
	after.expect("one", "two", "three")
	publisher.publish(r.message("four"))
	after.expect("four")
	after.disconnect()
	publisher.disconnect()
}

// takeover demands that a second connection with the same client id ends the first one, which learns why.
func takeover(r run) {
	first := r.connect("twin", 0, r.login())
	second := r.connect("twin", 1, r.login())
	if code := next(first, first.events.ended, "the end of the first connection"); r.version == 5 && code != takenOver {
		r.Errorf("the first connection ended with 0x%02x", code)
	}
	second.subscribe(r.topic, 1)
	second.publish(r.message("still here"))
	second.expect("still here")
	second.disconnect()
}

// shared demands that two members of a shared subscription get each message once.
func shared(r run) {
	members := []*link{r.connect("one", 0, r.login()), r.connect("two", 1, r.login())}
	for _, member := range members {
		member.subscribe("$share/group/"+r.topic, 1)
	}
	publisher := r.connect("publisher", 2, r.login())
	var messages []protocol.Message
	var want, got []string
	for number := range 40 {
		want = append(want, fmt.Sprintf("%02d", number))
		messages = append(messages, r.message(want[number]))
	}
	publisher.publish(messages...)
	counts := [2]int{}
	for range want {
		select {
		case message := <-members[0].events.messages:
			got, counts[0] = append(got, message.Payload), counts[0]+1
		case message := <-members[1].events.messages:
			got, counts[1] = append(got, message.Payload), counts[1]+1
		case <-time.After(patience):
			r.Fatalf("only %d of %d messages arrived", len(got), len(want))
		}
	}
	sort.Strings(got)
	if fmt.Sprint(got) != fmt.Sprint(want) {
		r.Errorf("the members got %v", got)
	}
	if counts[0] == 0 || counts[1] == 0 {
		r.Errorf("the members got %v messages", counts)
	}
	for _, l := range append(members, publisher) {
		l.disconnect()
	}
}

// expiry demands that a message that has expired is not delivered, and that another one says what is left of its time.
func expiry(r run) {
	before := r.connect("sleeper", 0, r.sleeper())
	before.subscribe(r.topic, 1)
	before.disconnect()
	ensureOffline(r.T, r.brokers, r.id+"-sleeper")
	publisher := r.connect("publisher", 1, r.login())
	short, long := r.message("short"), r.message("long")
	short.Expiry, long.Expiry = 1, 600
	publisher.publish(short, long)
	age(func() { publisher.publish(r.message("later")) })
	after := r.connect("sleeper", 2, r.sleeper())
	if left := after.expect("long")[0].Expiry; left == 0 || left >= 600 {
		r.Errorf("%d of 600 s are left after 2 s", left)
	}
	after.disconnect()
	publisher.disconnect()
}

// alias demands that a message with nothing but a topic alias gets to the topic.
func alias(r run) {
	subscriber, publisher := r.connect("subscriber", 0, r.login()), r.connect("publisher", 1, r.login())
	subscriber.subscribe(r.topic, 1)
	named, short := r.message("named"), r.message("short")
	named.Alias, short.Alias, short.Topic = 1, 1, ""
	publisher.publish(named)
	publisher.publish(short, short)
	for _, message := range subscriber.expect("named", "short", "short") {
		if message.Topic != r.topic {
			r.Errorf("arrived on %q", message.Topic)
		}
	}
	subscriber.disconnect()
	publisher.disconnect()
}

// flow demands that many messages get through a small Receive Maximum. Libraries close the connection if the broker
// exceeds it.
func flow(r run) {
	login := r.login()
	login.ReceiveMaximum = 2
	subscriber, publisher := r.connect("subscriber", 0, login), r.connect("publisher", 1, r.login())
	subscriber.subscribe(r.topic, 2)
	var messages []protocol.Message
	var want []string
	for number := range 60 {
		want = append(want, fmt.Sprint(number))
		messages = append(messages, protocol.Message{Topic: r.topic, Payload: want[number], QoS: 2})
	}
	publisher.publish(messages...)
	subscriber.expect(want...)
	subscriber.disconnect()
	publisher.disconnect()
}

// request demands that a request carries what its answer needs.
func request(r run) {
	asker, responder := r.connect("asker", 0, r.login()), r.connect("responder", 1, r.login())
	asker.subscribe(r.topic+"/answers", 1)
	responder.subscribe(r.topic, 1)
	question := r.message("question")
	question.Response, question.Correlation = r.topic+"/answers", "number 7"
	asker.publish(question)
	received := responder.expect("question")[0]
	reply := r.message("answer")
	reply.Topic, reply.Correlation = received.Response, received.Correlation
	responder.publish(reply)
	if answer := asker.expect("answer")[0]; answer.Correlation != "number 7" {
		r.Errorf("the answer has the correlation data %q", answer.Correlation)
	}
	asker.disconnect()
	responder.disconnect()
}
