package programs

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/eclipse/paho.golang/paho"
	"github.com/xdg-go/scram"
)

const scramMethod = "SCRAM-SHA-256"

// scramAuther answers the challenges of a broker with a SCRAM library that shares no code with Covey.
type scramAuther struct {
	t            *testing.T
	conversation *scram.ClientConversation
}

// step returns the client's next message. It fails the test if the broker's message or signature is wrong.
func (a *scramAuther) step(challenge []byte) []byte {
	answer, err := a.conversation.Step(string(challenge))
	if err != nil {
		a.t.Errorf("%q: %v", challenge, err)
	}
	return []byte(answer)
}

func (a *scramAuther) begin(username, password string) []byte {
	client, err := scram.SHA256.NewClient(username, password, "")
	if err != nil {
		a.t.Fatal(err)
	}
	a.conversation = client.NewConversation()
	return a.step(nil)
}

func (a *scramAuther) Authenticate(challenge *paho.Auth) *paho.Auth {
	return authPacket(0x18, a.step(challenge.Properties.AuthData))
}

func (a *scramAuther) Authenticated() {}

func authPacket(reason byte, data []byte) *paho.Auth {
	return &paho.Auth{ReasonCode: reason, Properties: &paho.AuthProperties{AuthMethod: scramMethod, AuthData: data}}
}

// TestScram logs in with SCRAM-SHA-256, checks the broker's signature, and re-authenticates.
func TestScram(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	user, auther := brokers.Users[1], &scramAuther{t: t}
	connect := func(password string) (*paho.Client, *paho.Connack) {
		// On a busy machine the broker may be unavailable for a moment.
		for ; ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
			socket, err := net.Dial("tcp", brokers.Brokers[0].Addresses[0])
			if err != nil {
				t.Fatal(err)
			}
			client := paho.NewClient(paho.ClientConfig{Conn: socket, AuthHandler: auther})
			properties := &paho.ConnectProperties{AuthMethod: scramMethod, AuthData: auther.begin(user.Username, password)}
			connack, err := client.Connect(ctx, &paho.Connect{ClientID: "scram", CleanStart: true, Properties: properties})
			if connack == nil {
				t.Fatal(err)
			}
			if connack.ReasonCode != unavailable {
				return client, connack
			}
		}
		t.Fatal("the broker is not available")
		return nil, nil
	}
	if _, connack := connect("wrong"); connack.ReasonCode != 0x86 {
		t.Errorf("a wrong password got 0x%02x", connack.ReasonCode)
	}
	client, connack := connect(user.Password)
	if auther.step(connack.Properties.AuthData); connack.ReasonCode != 0 || !auther.conversation.Valid() {
		t.Fatalf("the right password got %v", connack)
	}
	defer client.Disconnect(&paho.Disconnect{})
	again, err := client.Authenticate(ctx, authPacket(0x19, auther.begin(user.Username, user.Password)))
	if err != nil || !again.Success {
		t.Fatalf("re-authentication: %+v, %v", again, err)
	}
}
