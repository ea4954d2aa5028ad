package wire

import "encoding/binary"

// Name is the identifier of a property.
type Name byte

// The properties that tests name.
const (
	PayloadFormat     Name = 0x01
	MessageExpiry     Name = 0x02
	ContentType       Name = 0x03
	ResponseTopic     Name = 0x08
	CorrelationData   Name = 0x09
	SubscriptionID    Name = 0x0b
	SessionExpiry     Name = 0x11
	AssignedClientID  Name = 0x12
	ServerKeepAlive   Name = 0x13
	AuthMethod        Name = 0x15
	AuthData          Name = 0x16
	WillDelay         Name = 0x18
	ReceiveMaximum    Name = 0x21
	TopicAliasMaximum Name = 0x22
	TopicAlias        Name = 0x23
	MaximumPacketSize Name = 0x27
	userProperty      Name = 0x26
)

// widths has the bytes of the properties that are numbers of a fixed size. Those without a name say what a broker supports.
var widths = map[Name]int{
	PayloadFormat: 1, 0x24: 1, 0x25: 1, 0x28: 1, 0x29: 1, 0x2a: 1,
	ServerKeepAlive: 2, ReceiveMaximum: 2, TopicAliasMaximum: 2, TopicAlias: 2,
	MessageExpiry: 4, SessionExpiry: 4, WillDelay: 4, MaximumPacketSize: 4,
}

// Property has a number or a text. A user property has a key too.
type Property struct {
	Name      Name
	Number    int
	Key, Text string
}

// Number returns the property with a number as its value.
func (n Name) Number(value int) Property { return Property{Name: n, Number: value} }

// Text returns the property with a text or with binary data as its value.
func (n Name) Text(value string) Property { return Property{Name: n, Text: value} }

// User returns a user property.
func User(key, value string) Property { return Property{Name: userProperty, Key: key, Text: value} }

// Properties are those of a packet, in their order.
type Properties []Property

// All returns the properties with that name.
func (ps Properties) All(name Name) (found Properties) {
	for _, p := range ps {
		if p.Name == name {
			found = append(found, p)
		}
	}
	return found
}

// Get returns the first property with that name, or the zero value.
func (ps Properties) Get(name Name) Property {
	return append(ps.All(name), Property{})[0]
}

func (ps Properties) appendTo(packet []byte, version byte) []byte {
	if version < 5 {
		return packet
	}
	var b []byte
	for _, p := range ps {
		b = append(b, byte(p.Name))
		switch width := widths[p.Name]; {
		case width > 0:
			b = append(b, binary.BigEndian.AppendUint32(nil, uint32(p.Number))[4-width:]...)
		case p.Name == SubscriptionID:
			b = binary.AppendUvarint(b, uint64(p.Number))
		case p.Name == userProperty:
			b = appendText(appendText(b, p.Key), p.Text)
		default:
			b = appendText(b, p.Text)
		}
	}
	return appendSized(packet, b)
}

func (r *reader) properties(version byte) (ps Properties) {
	if version < 5 {
		return nil
	}
	part := &reader{rest: r.take(r.variable())}
	for len(part.rest) > 0 {
		p := Property{Name: Name(part.number(1))}
		switch width := widths[p.Name]; {
		case width > 0:
			p.Number = part.number(width)
		case p.Name == SubscriptionID:
			p.Number = part.variable()
		case p.Name == userProperty:
			p.Key, p.Text = part.text(), part.text()
		default:
			p.Text = part.text()
		}
		ps = append(ps, p)
	}
	r.malformed = r.malformed || part.malformed
	return ps
}
