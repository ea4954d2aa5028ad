package programs

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"covey/tests/programs/protocol"
)

// bridge is the configuration of a Mosquitto that connects to a broker like a client. As another user than root it
// could not read the certificate. In MQTT 3.1.1 it says by its protocol level that it is a bridge.
const bridge = `listener %d 127.0.0.1
allow_anonymous true
log_type error
user root
connection %s
address localhost:%s
remote_username %s
remote_password %s
bridge_protocol_version %s
remote_clientid %s
notification_topic %s/state
restart_timeout 1
cleansession false
topic # out 2 out/ %s/out/
topic # in 2 in/ %s/in/
topic # both 2 both/ %s/both/
`

// TestMosquittoBridge has a Mosquitto that passes on what its clients publish, and gets messages for them.
func TestMosquittoBridge(t *testing.T) {
	t.Parallel()
	program := start(t, "go", "run", "./autopaho")
	port, err := freePorts(4)
	if err != nil {
		t.Fatal(err)
	}
	for number, name := range []string{"mqttv311-mqtt", "mqttv311-mqtts", "mqttv50-mqtt", "mqttv50-mqtts"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := run{t, brokers, program, "mqtt", 5, "programs/" + t.Name(), t.Name()}
			version, scheme, _ := strings.Cut(name, "-")
			b := bridged{run: r, far: r.connect("far", 2, r.login()), state: r.connect("state", 1, r.login())}
			b.far.subscribe(r.topic+"/out/#", 2)
			b.state.subscribe(r.topic+"/state", 1)
			login := r.login()
			login.ID = "near"
			login.URL, b.mosquitto = r.startBridge(port+number, version, scheme)
			b.state.expect("1")
			b.near, _ = program.link(t, r.id+"-near", login)
			b.near.subscribe("in/1", 2)
			b.passEachQoS()
			b.retain()
			login.ID = "both"
			both, _ := program.link(t, r.id+"-both", login)
			b.passBothWays(both)
			b.loseSession(version == "mqttv311")
			_ = b.mosquitto.Kill()
			b.state.expect("0")
		})
	}
}

// bridged is a Mosquitto with a client of its own (near), and two clients of the cluster. The bridge keeps "1" on the topic
// that state watches, and leaves "0" as its will.
type bridged struct {
	run
	mosquitto        *os.Process
	near, far, state *link
}

func (b bridged) passEachQoS() {
	// The bridge has subscribed before it passes on the first message.
	for qos := range byte(3) {
		b.near.publish(protocol.Message{Topic: "out/1", Payload: "to the cluster", QoS: qos})
		if got := b.far.expect("to the cluster")[0]; got.Topic != b.topic+"/out/1" || got.QoS != qos {
			b.Errorf("QoS %d arrived as %+v", qos, got)
		}
		// In MQTT 5 Mosquitto answers this one with "No matching subscribers".
		b.far.publish(protocol.Message{Topic: b.topic + "/in/2", Payload: "for nobody", QoS: qos})
		b.far.publish(protocol.Message{Topic: b.topic + "/in/1", Payload: "from the cluster", QoS: qos})
		if got := b.near.expect("from the cluster")[0]; got.Topic != "in/1" || got.QoS != qos {
			b.Errorf("QoS %d arrived as %+v", qos, got)
		}
	}
}

func (b bridged) retain() {
	b.near.publish(protocol.Message{Topic: "out/kept", Payload: "kept", QoS: 1, Retain: true})
	b.far.expect("kept")
	late := b.connect("late", 0, b.login())
	late.subscribe(b.topic+"/out/kept", 1)
	late.expect("kept")
	late.disconnect()
}

// passBothWays checks that Mosquitto gets no message of its own back, and that it retains one that the cluster retains.
func (b bridged) passBothWays(near *link) {
	b.far.subscribe(b.topic+"/both/near", 1)
	near.subscribe("both/#", 1)
	near.publish(protocol.Message{Topic: "both/near", Payload: "from near", QoS: 1})
	b.far.expect("from near")
	b.far.publish(protocol.Message{Topic: b.topic + "/both/far", Payload: "from far", QoS: 1, Retain: true})
	near.expect("from near", "from far")
	near.subscribe("both/#", 1)
	near.expect("from far")
	near.disconnect()
}

// loseSession takes the session over while Mosquitto is stopped. It comes back by itself, to its queue if the session lasts.
// In MQTT 5 the bridge asks for no session expiry.
func (b bridged) loseSession(lasts bool) {
	_ = b.mosquitto.Signal(syscall.SIGSTOP)
	b.connect("bridge", 1, b.sleeper()).disconnect()
	b.state.expect("0")
	if lasts {
		b.far.publish(protocol.Message{Topic: b.topic + "/in/1", Payload: "queued", QoS: 1})
	}
	_ = b.mosquitto.Signal(syscall.SIGCONT)
	b.state.expect("1")
	if lasts {
		b.near.expect("queued")
	}
}

// startBridge starts Mosquitto for the time of the test and returns its address and its process.
func (r run) startBridge(port int, version, scheme string) (string, *os.Process) {
	r.Helper()
	_, remote, _ := strings.Cut(brokers.url(0, scheme), "localhost:")
	user := brokers.Users[0]
	text := fmt.Sprintf(bridge, port, r.id, remote, user.Username, user.Password, version, r.id+"-bridge", r.topic, r.topic, r.topic, r.topic)
	if scheme == "mqtts" {
		text += "bridge_cafile " + brokers.authority + "\n"
	}
	file := filepath.Join(r.TempDir(), "mosquitto.conf")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		r.Fatal(err)
	}
	mosquitto := exec.Command("mosquitto", "-c", file)
	mosquitto.Stderr = os.Stderr
	if err := mosquitto.Start(); err != nil {
		r.Fatal(err)
	}
	r.Cleanup(func() {
		_ = mosquitto.Process.Kill()
		_ = mosquitto.Wait()
	})
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		if conn, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", port)); err == nil {
			conn.Close()
			return fmt.Sprintf("mqtt://localhost:%d", port), mosquitto.Process
		}
	}
	r.Fatalf("Mosquitto does not listen after %v", patience)
	return "", nil
}
