// Package programs has the client programs that people use go through the same cases with three brokers.
package programs

import (
	"fmt"
	"os"
	"testing"
)

// transport is how a program connects: the scheme of the URL and the version of MQTT, 4 for 3.1.1.
type transport struct {
	scheme  string
	version int
}

func TestAutopaho(t *testing.T) {
	t.Parallel()
	all(t, start(t, "go", "run", "./autopaho"), transport{"mqtt", 5}, transport{"mqtts", 5}, transport{"wss", 5})
}

func TestPahoMqtt(t *testing.T) {
	t.Parallel()
	all(t, start(t, "python3", "paho_mqtt/program.py"),
		transport{"mqtt", 5}, transport{"mqtts", 5}, transport{"wss", 5}, transport{"mqtts", 4})
}

func TestMqttJs(t *testing.T) {
	t.Parallel()
	all(t, start(t, "node", "mqttjs/program.js"),
		transport{"mqtt", 5}, transport{"mqtts", 5}, transport{"wss", 5}, transport{"mqtt", 4})
}

// TestHiveMqClient runs by itself: a JVM that starts beside the other programs may miss the 10 s for its first handshake.
func TestHiveMqClient(t *testing.T) {
	// The option makes it start faster.
	program := start(t, "java", "-XX:TieredStopAtLevel=1", "-cp", os.Getenv("CLASSPATH"), "hivemq/Program.java")
	all(t, program, transport{"mqtt", 5}, transport{"mqtts", 5})
}

func TestRumqttc(t *testing.T) {
	t.Parallel()
	all(t, start(t, os.Getenv("RUMQTTC")), transport{"mqtt", 5}, transport{"mqtts", 5})
}

// all runs the cases over each transport, the transports side by side.
func all(t *testing.T, p *program, transports ...transport) {
	for _, by := range transports {
		name := fmt.Sprintf("%s-%d", by.scheme, by.version)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, one := range cases {
				if one.since > by.version {
					continue
				}
				t.Run(one.name, func(t *testing.T) {
					id := t.Name()
					one.run(run{t, brokers, p, by.scheme, by.version, "programs/" + id, id})
				})
			}
		})
	}
}
