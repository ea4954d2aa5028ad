// Package wire sends and receives single packets of MQTT 5 and 3.1.1. Unlike a library it lets a test break the rules,
// and shows all that a broker has sent, such as topic aliases and several subscription identifiers.
package wire

import (
	"encoding/binary"
	"fmt"
)

// Kind is the type of a packet.
type Kind byte

// The types of packets.
const (
	Connect Kind = iota + 1
	Connack
	Publish
	Puback
	Pubrec
	Pubrel
	Pubcomp
	Subscribe
	Suback
	Unsubscribe
	Unsuback
	Pingreq
	Pingresp
	Disconnect
	Auth
)

// Subscription options, which are added to the QoS.
const (
	NoLocal           = 0x04
	RetainAsPublished = 0x08
	RetainedIfNew     = 0x10
	RetainedNever     = 0x20
)

// Packet is a packet of any kind. Which fields count depends on Kind.
type Packet struct {
	Kind Kind
	ID   uint16
	// Code is the reason code, or the return code of MQTT 3.1.1.
	Code byte
	// Properties are not sent in MQTT 3.1.1.
	Properties Properties
	// Topic is the topic of a PUBLISH, or the only filter of a SUBSCRIBE or an UNSUBSCRIBE.
	Topic, Payload string
	// QoS includes the options in a SUBSCRIBE.
	QoS                         byte
	Retain, Dup, SessionPresent bool
	Login                       *Login
}

// Login is what only a CONNECT has.
type Login struct {
	Protocol, ClientID, User, Password string
	Clean                              bool
	// KeepAlive is in seconds.
	KeepAlive uint16
	Will      *Packet
}

func flag(set bool, bits byte) byte {
	if set {
		return bits
	}
	return 0
}

func appendText(b []byte, text string) []byte {
	return append(binary.BigEndian.AppendUint16(b, uint16(len(text))), text...)
}

// appendSized appends a Variable Byte Integer with the length of part, and then part.
func appendSized(b, part []byte) []byte {
	return append(binary.AppendUvarint(b, uint64(len(part))), part...)
}

// encode returns the bytes of a packet that a client sends.
func (p Packet) encode(version byte) []byte {
	first := byte(p.Kind)<<4 | flag(p.Kind == Pubrel || p.Kind == Subscribe || p.Kind == Unsubscribe, 2)
	id := binary.BigEndian.AppendUint16(nil, p.ID)
	var b []byte
	switch p.Kind {
	case Connect:
		b = p.Login.encode(p.Properties, version)
	case Publish:
		first |= flag(p.Dup, 8) | p.QoS<<1 | flag(p.Retain, 1)
		if b = appendText(b, p.Topic); p.QoS > 0 {
			b = append(b, id...)
		}
		b = append(p.Properties.appendTo(b, version), p.Payload...)
	case Puback, Pubrec, Pubrel, Pubcomp:
		b = id
	case Subscribe:
		b = append(appendText(p.Properties.appendTo(id, version), p.Topic), p.QoS)
	case Unsubscribe:
		b = appendText(p.Properties.appendTo(id, version), p.Topic)
	case Disconnect, Auth:
		if version == 5 {
			b = p.Properties.appendTo([]byte{p.Code}, version)
		}
	}
	return appendSized([]byte{first}, b)
}

func (l *Login) encode(properties Properties, version byte) []byte {
	flags, payload := flag(l.Clean, 2), appendText(nil, l.ClientID)
	if will := l.Will; will != nil {
		flags |= 4 | will.QoS<<3 | flag(will.Retain, 0x20)
		payload = appendText(appendText(will.Properties.appendTo(payload, version), will.Topic), will.Payload)
	}
	if l.User != "" {
		flags |= 0xc0
		payload = appendText(appendText(payload, l.User), l.Password)
	}
	b := binary.BigEndian.AppendUint16(append(appendText(nil, l.Protocol), version, flags), l.KeepAlive)
	return append(properties.appendTo(b, version), payload...)
}

// decode returns the packet that a broker has sent.
func decode(first byte, body []byte, version byte) (Packet, error) {
	p, r := Packet{Kind: Kind(first >> 4)}, &reader{rest: body}
	switch p.Kind {
	case Connack:
		p.SessionPresent, p.Code, p.Properties = r.number(1) == 1, byte(r.number(1)), r.properties(version)
	case Publish:
		p.Dup, p.QoS, p.Retain = first&8 != 0, first>>1&3, first&1 != 0
		if p.Topic = r.text(); p.QoS > 0 {
			p.ID = uint16(r.number(2))
		}
		p.Properties = r.properties(version)
		p.Payload = string(r.take(len(r.rest)))
	case Suback, Unsuback:
		p.ID, p.Properties = uint16(r.number(2)), r.properties(version)
		if p.Kind == Suback || version == 5 {
			p.Code = byte(r.number(1))
		}
	case Puback, Pubrec, Pubrel, Pubcomp:
		p.ID = uint16(r.number(2))
		fallthrough
	case Disconnect, Auth:
		if version == 5 && len(r.rest) > 0 {
			p.Code = byte(r.number(1))
		}
		if len(r.rest) > 0 {
			p.Properties = r.properties(version)
		}
	}
	if r.malformed || len(r.rest) > 0 {
		return p, fmt.Errorf("malformed packet %02x: % x", first, body)
	}
	return p, nil
}

// reader takes values from the front of a packet.
type reader struct {
	rest      []byte
	malformed bool
}

func (r *reader) take(count int) []byte {
	if count > len(r.rest) {
		r.malformed, count = true, len(r.rest)
	}
	taken := r.rest[:count]
	r.rest = r.rest[count:]
	return taken
}

func (r *reader) number(bytes int) (number int) {
	for _, b := range r.take(bytes) {
		number = number<<8 | int(b)
	}
	return number
}

func (r *reader) variable() int {
	number, bytes := binary.Uvarint(r.rest)
	if bytes < 1 || bytes > 4 {
		r.malformed = true
		return 0
	}
	r.take(bytes)
	return int(number)
}

func (r *reader) text() string {
	return string(r.take(r.number(2)))
}
