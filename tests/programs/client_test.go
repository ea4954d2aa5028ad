package programs

import (
	"cmp"
	"fmt"
	"slices"
	"testing"
	"time"

	"covey/tests/programs/wire"
)

// long is a time in seconds that no test waits for.
const long = 600

// client keeps the client's side of a session over its connections. It acts only when it is called, and fails the test if
// the broker breaks the protocol or closes the connection unexpectedly.
type client struct {
	t       *testing.T
	brokers *cluster
	scheme  string
	version byte
	login   wire.Login
	// properties are those of CONNECT.
	properties           wire.Properties
	usesScram, usesAlias bool
	// holds keeps acknowledgements back until acknowledge is called.
	holds bool
	// reconnect, if set, may replace a connection whose broker was killed, and returns whether it did.
	reconnect func() bool

	lastID uint16
	// pending are the packets that wait for an answer. A new connection sends them again.
	pending []wire.Packet
	// unreleased are the ids of received messages of QoS 2 that wait for PUBREL.
	unreleased map[uint16]bool
	// inbox has the received messages, accepted the published ones that the broker has acknowledged.
	inbox, accepted []wire.Packet
	// answer is the last answer to a pending packet.
	answer wire.Packet
	connection
}

// connection is the state that ends with a connection.
type connection struct {
	conn    *wire.Conn
	broker  int
	connack wire.Packet
	held    []wire.Packet
	// inFlight are the ids of the messages that count against the client's Receive Maximum.
	inFlight map[uint16]bool
	// aliases are those of the broker, and shortened counts its messages that had an alias and no topic.
	aliases   map[int]string
	shortened int
	// aliased is the topic of the client's alias.
	aliased string
}

// newClient returns a client with a transient session that is not connected. The name is part of the client id.
func newClient(t *testing.T, brokers *cluster, version byte, name string) *client {
	user := brokers.Users[0]
	login := wire.Login{Protocol: "MQTT", ClientID: t.Name() + "-" + name, User: user.Username, Password: user.Password, Clean: true}
	return &client{t: t, brokers: brokers, scheme: "mqtt", version: version, login: login, unreleased: map[uint16]bool{}}
}

func message(topic, payload string, qos byte, properties ...wire.Property) wire.Packet {
	return wire.Packet{Kind: wire.Publish, Topic: topic, Payload: payload, QoS: qos, Properties: properties}
}

func retain(message wire.Packet) wire.Packet {
	message.Retain = true
	return message
}

// lacks returns an error unless a packet has these properties, and no others of the same names. Their order counts, but
// not that of subscription identifiers, which are to be given in ascending order.
func lacks(p wire.Packet, want ...wire.Property) error {
	for _, one := range want {
		got := p.Properties.All(one.Name)
		slices.SortStableFunc(got, func(a, b wire.Property) int { return cmp.Compare(a.Number, b.Number) })
		if all := wire.Properties(want).All(one.Name); !slices.Equal(got, all) {
			return fmt.Errorf("property 0x%02x of %q is %v instead of %v", one.Name, p.Payload, got, all)
		}
	}
	return nil
}

func (c *client) demand(holds bool, format string, values ...any) {
	c.t.Helper()
	if !holds {
		c.t.Fatalf("%s at broker %d: %s", c.login.ClientID, c.broker, fmt.Sprintf(format, values...))
	}
}

// with adds properties to CONNECT.
func (c *client) with(properties ...wire.Property) *client {
	c.properties = append(c.properties, properties...)
	return c
}

// lasting has the client resume its session, and ask that it is kept for so many seconds.
func (c *client) lasting(seconds int) *client {
	c.login.Clean = false
	return c.with(wire.SessionExpiry.Number(seconds))
}

func (c *client) withWill(will wire.Packet) *client {
	c.login.Will = &will
	return c
}

// try sends CONNECT on a new connection and returns the answer. An earlier connection stays open.
func (c *client) try(broker int) wire.Packet {
	c.t.Helper()
	conn, err := wire.Dial(c.brokers.url(broker, c.scheme), c.brokers.authority, c.version)
	c.connection = connection{conn: conn, broker: broker, inFlight: map[uint16]bool{}, aliases: map[int]string{}}
	c.demand(err == nil, "%v", err)
	c.t.Cleanup(conn.Close)
	if c.usesScram {
		return c.tryScram()
	}
	conn.Send(wire.Packet{Kind: wire.Connect, Login: &c.login, Properties: c.properties})
	return c.read()
}

func (c *client) tryScram() wire.Packet {
	c.t.Helper()
	user, auther, login := c.brokers.Users[1], &scramAuther{t: c.t}, c.login
	carry := func(data []byte) wire.Properties {
		return wire.Properties{wire.AuthMethod.Text(scramMethod), wire.AuthData.Text(string(data))}
	}
	login.User = ""
	first := carry(auther.begin(user.Username, user.Password))
	c.conn.Send(wire.Packet{Kind: wire.Connect, Login: &login, Properties: append(first, c.properties...)})
	for {
		answer := c.read()
		if answer.Kind == 0 || answer.Code >= 0x80 {
			return answer
		}
		data := auther.step([]byte(answer.Properties.Get(wire.AuthData).Text))
		if answer.Kind == wire.Connack {
			c.demand(auther.conversation.Valid(), "the broker has not proved that it knows the verifier")
			return answer
		}
		c.conn.Send(wire.Packet{Kind: wire.Auth, Code: answer.Code, Properties: carry(data)})
	}
}

// connect connects, again while the broker says that it is unavailable, and repeats what is pending.
func (c *client) connect(broker int) *client {
	c.t.Helper()
	answer := c.try(broker)
	for deadline := time.Now().Add(patience); isUnavailable(int(answer.Code)) && time.Now().Before(deadline); {
		time.Sleep(pause)
		answer = c.try(broker)
	}
	c.demand(answer.Kind == wire.Connack && answer.Code == 0, "CONNECT got %+v", answer)
	if c.connack = answer; !answer.SessionPresent {
		clear(c.unreleased)
	}
	for _, p := range c.pending {
		p.Dup = answer.SessionPresent
		c.send(p)
	}
	return c
}

// resume connects and demands that the session is present, or that it is not.
func (c *client) resume(broker int, present bool) *client {
	c.t.Helper()
	c.demand(c.connect(broker).connack.SessionPresent == present, "Session Present is not %v", present)
	return c
}

// read waits for a packet. It returns the zero value if the connection has ended.
func (c *client) read() (p wire.Packet) {
	c.t.Helper()
	select {
	case p = <-c.conn.Packets:
	case <-time.After(patience):
		c.demand(false, "nothing came within %v; without an answer: %+v", patience, c.pending)
	}
	return p
}

// ended waits until the broker has closed the connection, in MQTT 5 with one of these codes. No DISCONNECT counts as 0.
func (c *client) ended(codes ...byte) {
	c.t.Helper()
	var code byte
	for p := c.read(); p.Kind != 0; p = c.read() {
		c.demand(p.Kind != wire.Connack, "a second CONNACK")
		if p.Kind == wire.Disconnect {
			code = p.Code
		}
	}
	c.conn.Close()
	c.demand(c.version < 5 || slices.Contains(codes, code), "closed with 0x%02x instead of % #x", code, codes)
}

func (c *client) disconnect(properties ...wire.Property) {
	c.t.Helper()
	c.conn.Send(wire.Packet{Kind: wire.Disconnect, Properties: properties})
	c.ended(0)
}

func (c *client) send(p wire.Packet) {
	if c.usesAlias && p.Kind == wire.Publish {
		p.Properties = append(wire.Properties{wire.TopicAlias.Number(1)}, p.Properties...)
		if p.Topic == c.aliased {
			p.Topic = ""
		} else {
			c.aliased = p.Topic
		}
	}
	c.conn.Send(p)
}

// request sends a packet and does not wait for its answer. A message of QoS 0 counts as accepted.
func (c *client) request(p wire.Packet) {
	if p.Kind == wire.Publish && p.QoS == 0 {
		c.accepted = append(c.accepted, p)
	} else {
		if p.Kind != wire.Pingreq {
			c.lastID++
			p.ID = c.lastID
		}
		c.pending = append(c.pending, p)
	}
	c.send(p)
}

// settle waits until nothing is pending.
func (c *client) settle() {
	c.t.Helper()
	for len(c.pending) > 0 {
		c.step()
	}
}

// ask sends a packet and returns the code of its answer.
func (c *client) ask(p wire.Packet) byte {
	c.t.Helper()
	c.settle()
	c.request(p)
	c.settle()
	return c.answer.Code
}

func (c *client) publish(messages ...wire.Packet) {
	c.t.Helper()
	for _, p := range messages {
		c.ask(p)
	}
}

// subscribe subscribes, and fails unless the broker grants the QoS of the options.
func (c *client) subscribe(filter string, options byte, properties ...wire.Property) *client {
	c.t.Helper()
	code := c.ask(wire.Packet{Kind: wire.Subscribe, Topic: filter, QoS: options, Properties: properties})
	c.demand(code == options&3, "SUBACK with 0x%02x for %s", code, filter)
	return c
}

// step waits for one packet and handles it.
func (c *client) step() {
	c.t.Helper()
	p := c.read()
	if c.reconnect != nil && c.reconnect() {
		return
	}
	switch p.Kind {
	case 0:
		c.demand(false, "the connection has ended: %v", c.conn.Err)
	case wire.Publish:
		c.receive(p)
	case wire.Pubrel:
		delete(c.unreleased, p.ID)
		c.held = append(c.held, wire.Packet{Kind: wire.Pubcomp, ID: p.ID})
	default:
		c.answered(p)
	}
	if !c.holds {
		c.acknowledge(len(c.held))
	}
}

func (c *client) answered(answer wire.Packet) {
	c.t.Helper()
	at := slices.IndexFunc(c.pending, func(p wire.Packet) bool {
		if p.Kind == wire.Publish && p.QoS == 2 {
			return p.ID == answer.ID && answer.Kind == wire.Pubrec
		}
		// Each other answer has the type after that of its request.
		return p.ID == answer.ID && answer.Kind == p.Kind+1
	})
	c.demand(at >= 0, "unexpected packet %+v", answer)
	if p := c.pending[at]; p.Kind == wire.Publish {
		c.demand(answer.Code == 0 || answer.Code == noSubscribers, "%q got 0x%02x", p.Payload, answer.Code)
		c.accepted = append(c.accepted, p)
	}
	if c.answer = answer; answer.Kind == wire.Pubrec {
		c.pending[at] = wire.Packet{Kind: wire.Pubrel, ID: answer.ID}
		c.send(c.pending[at])
	} else {
		c.pending = slices.Delete(c.pending, at, at+1)
	}
}

func (c *client) receive(p wire.Packet) {
	c.t.Helper()
	for _, alias := range p.Properties.All(wire.TopicAlias) {
		c.demand(alias.Number > 0 && alias.Number <= c.properties.Get(wire.TopicAliasMaximum).Number, "alias %d", alias.Number)
		if p.Topic == "" {
			p.Topic = c.aliases[alias.Number]
			c.shortened++
		}
		c.aliases[alias.Number] = p.Topic
	}
	c.demand(p.Topic != "", "a message with no topic and no known alias: %+v", p)
	if p.QoS < 2 || !c.unreleased[p.ID] {
		c.inbox = append(c.inbox, p)
	}
	switch p.QoS {
	case 0:
		return
	case 1:
		c.held = append(c.held, wire.Packet{Kind: wire.Puback, ID: p.ID})
	case 2:
		c.unreleased[p.ID] = true
		c.held = append(c.held, wire.Packet{Kind: wire.Pubrec, ID: p.ID})
	}
	c.demand(!c.inFlight[p.ID], "packet id %d is in use on this connection", p.ID)
	c.inFlight[p.ID] = true
	maximum := c.properties.Get(wire.ReceiveMaximum).Number
	c.demand(maximum == 0 || len(c.inFlight) <= maximum, "more than %d messages are in flight", maximum)
}

// acknowledge sends the oldest of the acknowledgements that were kept back.
func (c *client) acknowledge(count int) {
	for _, p := range c.held[:count] {
		if c.conn.Send(p); p.Kind != wire.Pubrec {
			delete(c.inFlight, p.ID)
		}
	}
	c.held = c.held[count:]
}

// next waits for a message.
func (c *client) next() wire.Packet {
	c.t.Helper()
	for len(c.inbox) == 0 {
		c.step()
	}
	p := c.inbox[0]
	c.inbox = c.inbox[1:]
	return p
}

// expect demands that the next messages are these, in any order, with their topic, QoS, RETAIN and properties. It returns
// them as they arrived.
func (c *client) expect(messages ...wire.Packet) (arrived []wire.Packet) {
	c.t.Helper()
	for missing := slices.Clone(messages); len(missing) > 0; {
		got := c.next()
		at := slices.IndexFunc(missing, func(want wire.Packet) bool {
			return got.Topic == want.Topic && got.Payload == want.Payload && got.QoS == want.QoS && got.Retain == want.Retain &&
				(c.version < 5 || lacks(got, want.Properties...) == nil)
		})
		c.demand(at >= 0, "%+v arrived instead of one of %+v", got, missing)
		missing, arrived = slices.Delete(missing, at, at+1), append(arrived, got)
	}
	return arrived
}
