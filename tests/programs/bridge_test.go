package programs

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// bridge is the configuration of a Mosquitto that connects to a broker like a client. As another user than root it
// could not read the certificate. With try_private it would first ask for a version of MQTT that only Mosquitto has.
const bridge = `listener %d 127.0.0.1
allow_anonymous true
log_type error
user root
connection %s
address localhost:%s
remote_username %s
remote_password %s
bridge_protocol_version %s
notifications false
try_private false
cleansession false
topic # out 1 out/ %s/out/
topic # in 1 in/ %s/in/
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
			far := r.connect("far", 2, r.login())
			far.subscribe(r.topic+"/out/#", 1)
			version, scheme, _ := strings.Cut(name, "-")
			login := r.login()
			login.URL, login.ID = r.startBridge(port+number, version, scheme), "near"
			near, _ := program.link(t, r.id+"-near", login)
			near.subscribe("in/#", 1)
			message := r.message("to the cluster")
			message.Topic = "out/1"
			near.publish(message)
			if topic := far.expect("to the cluster")[0].Topic; topic != r.topic+"/out/1" {
				t.Errorf("arrived on %s", topic)
			}
			// The bridge has subscribed before it passed that message on.
			message = r.message("from the cluster")
			message.Topic = r.topic + "/in/1"
			far.publish(message)
			if topic := near.expect("from the cluster")[0].Topic; topic != "in/1" {
				t.Errorf("arrived on %s", topic)
			}
		})
	}
}

// startBridge starts Mosquitto for the time of the test and returns its address.
func (r run) startBridge(port int, version, scheme string) string {
	r.Helper()
	_, remote, _ := strings.Cut(brokers.url(0, scheme), "localhost:")
	user := brokers.Users[0]
	text := fmt.Sprintf(bridge, port, r.id, remote, user.Username, user.Password, version, r.topic, r.topic)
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
			return fmt.Sprintf("mqtt://localhost:%d", port)
		}
	}
	r.Fatalf("Mosquitto does not listen after %v", patience)
	return ""
}
