// Command autopaho is autopaho as a client program of the tests: package protocol says what it reads and writes.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"sync"
	"time"

	"covey/tests/programs/protocol"

	"github.com/eclipse/paho.golang/autopaho"
	"github.com/eclipse/paho.golang/paho"
)

const patience = time.Minute

func main() {
	p := program{links: map[string]*autopaho.ConnectionManager{}, output: json.NewEncoder(os.Stdout)}
	input := json.NewDecoder(os.Stdin)
	for {
		var command protocol.Command
		if err := input.Decode(&command); err != nil {
			return
		}
		go p.run(command)
	}
}

type program struct {
	mutex  sync.Mutex
	links  map[string]*autopaho.ConnectionManager
	output *json.Encoder
}

func (p *program) write(event protocol.Event) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	_ = p.output.Encode(event)
}

func (p *program) run(command protocol.Command) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	answer, err := p.answer(ctx, command)
	if err != nil {
		answer = protocol.Event{Error: err.Error()}
	}
	answer.Link = command.Link
	p.write(answer)
}

func (p *program) answer(ctx context.Context, command protocol.Command) (protocol.Event, error) {
	if command.Do == "connect" {
		return p.connect(ctx, command.Link, command.Login)
	}
	p.mutex.Lock()
	link := p.links[command.Link]
	p.mutex.Unlock()
	switch command.Do {
	case "subscribe":
		options := []paho.SubscribeOptions{{Topic: command.Filter, QoS: command.QoS}}
		ack, err := link.Subscribe(ctx, &paho.Subscribe{Subscriptions: options})
		if ack == nil {
			return protocol.Event{}, err
		}
		return protocol.Event{Codes: []int{int(ack.Reasons[0])}}, nil
	case "publish":
		var codes []int
		for _, message := range command.Messages {
			ack, err := link.Publish(ctx, publish(message))
			if ack == nil {
				return protocol.Event{}, err
			}
			codes = append(codes, int(ack.ReasonCode))
		}
		return protocol.Event{Codes: codes}, nil
	case "disconnect":
		return protocol.Event{Codes: []int{0}}, link.Disconnect(ctx)
	case "drop":
		link.TerminateConnectionForTest()
		return protocol.Event{Codes: []int{0}}, nil
	}
	return protocol.Event{}, fmt.Errorf("unknown command %s", command.Do)
}

// connect waits until the broker has accepted or refused the connection.
func (p *program) connect(ctx context.Context, name string, login *protocol.Login) (protocol.Event, error) {
	config, err := configuration(login)
	if err != nil {
		return protocol.Event{}, err
	}
	answers := make(chan protocol.Event, 1)
	offer := func(answer protocol.Event) {
		select {
		case answers <- answer:
		default:
		}
	}
	reason := make(chan int, 1)
	config.OnConnectionUp = func(_ *autopaho.ConnectionManager, ack *paho.Connack) {
		offer(protocol.Event{Codes: []int{int(ack.ReasonCode)}, SessionPresent: ack.SessionPresent})
	}
	config.OnConnectError = func(err error) {
		if refused := (*autopaho.ConnackError)(nil); errors.As(err, &refused) {
			offer(protocol.Event{Codes: []int{int(refused.ReasonCode)}})
			return
		}
		offer(protocol.Event{Error: err.Error()})
	}
	config.OnServerDisconnect = func(d *paho.Disconnect) { reason <- int(d.ReasonCode) }
	config.OnClientError = func(error) { reason <- 0 }
	config.OnConnectionDown = func() bool {
		ended := <-reason
		p.write(protocol.Event{Link: name, Ended: &ended})
		return false
	}
	received := func(received paho.PublishReceived) (bool, error) {
		p.write(protocol.Event{Link: name, Message: message(received.Packet)})
		return true, nil
	}
	config.OnPublishReceived = []func(paho.PublishReceived) (bool, error){received}
	link, err := autopaho.NewConnection(context.Background(), config)
	if err != nil {
		return protocol.Event{}, err
	}
	p.mutex.Lock()
	p.links[name] = link
	p.mutex.Unlock()
	select {
	case answer := <-answers:
		if len(answer.Codes) == 0 || answer.Codes[0] != 0 {
			_ = link.Disconnect(ctx)
		}
		return answer, nil
	case <-ctx.Done():
		return protocol.Event{}, ctx.Err()
	}
}

func configuration(login *protocol.Login) (autopaho.ClientConfig, error) {
	address, err := url.Parse(login.URL)
	if err != nil {
		return autopaho.ClientConfig{}, err
	}
	authority, err := os.ReadFile(login.Authority)
	if err != nil {
		return autopaho.ClientConfig{}, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	config := autopaho.ClientConfig{
		ServerUrls:                    []*url.URL{address},
		TlsCfg:                        &tls.Config{RootCAs: roots},
		ConnectTimeout:                patience,
		KeepAlive:                     30,
		CleanStartOnInitialConnection: login.Clean,
		SessionExpiryInterval:         login.Expiry,
		ConnectUsername:               login.User,
		ConnectPassword:               []byte(login.Password),
		ClientConfig:                  paho.ClientConfig{ClientID: login.ID, PacketTimeout: patience},
	}
	if will := login.Will; will != nil {
		config.WillMessage = &paho.WillMessage{Topic: will.Topic, Payload: []byte(will.Payload), QoS: will.QoS, Retain: will.Retain}
	}
	if login.ReceiveMaximum > 0 {
		config.ConnectPacketBuilder = func(packet *paho.Connect, _ *url.URL) (*paho.Connect, error) {
			if packet.Properties == nil {
				packet.Properties = &paho.ConnectProperties{}
			}
			packet.Properties.ReceiveMaximum = &login.ReceiveMaximum
			return packet, nil
		}
	}
	return config, nil
}

func publish(message protocol.Message) *paho.Publish {
	properties := &paho.PublishProperties{ResponseTopic: message.Response}
	if message.Correlation != "" {
		properties.CorrelationData = []byte(message.Correlation)
	}
	if message.Expiry > 0 {
		properties.MessageExpiry = &message.Expiry
	}
	if message.Alias > 0 {
		properties.TopicAlias = &message.Alias
	}
	return &paho.Publish{
		Topic: message.Topic, Payload: []byte(message.Payload), QoS: message.QoS, Retain: message.Retain, Properties: properties,
	}
}

func message(packet *paho.Publish) *protocol.Message {
	message := &protocol.Message{
		Topic: packet.Topic, Payload: string(packet.Payload), QoS: packet.QoS, Retain: packet.Retain,
		Response: packet.Properties.ResponseTopic, Correlation: string(packet.Properties.CorrelationData),
	}
	if packet.Properties.MessageExpiry != nil {
		message.Expiry = *packet.Properties.MessageExpiry
	}
	return message
}
