package main

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

const (
	nameMosquitto = "Mosquitto"
	nameNats      = "NATS"
	nameRumqttd   = "rumqttd"
	nameNow       = "Covey"
	nameBefore    = "Covey before"
	oneNode       = ", 1 node"
	threeNodes    = ", 3 nodes"
)

// The largest window of a case, configured in brokers that limit the messages in flight to a subscriber.
const mostInflight = 256

var bench = account{user: "bench", password: "8Yq1nS0mJ6cXo2Tz"}

// programs has the paths of the brokers' binaries. A broker with an empty path is not measured.
type programs struct {
	mosquitto, nats, rumqttd, covey string
	minimal                         string
	before                          string // an earlier binary of Covey, to compare with
	rounds                          int    // how often each broker is measured
	tls                             bool   // whether transports are compared, and not numbers of nodes
	cgroup                          cgroup // in which Covey starts; empty for that of this program
}

// candidate is a broker in one configuration.
type candidate struct {
	name  string
	start starter
}

// starter starts a broker that may use the directory, the port and the nine ports after it.
type starter func(directory string, port int) (*running, error)

// candidates returns the brokers of all rounds. A machine is faster or slower for minutes, so a single round of the
// other brokers would shift all ratios of a run in the same direction.
func (p programs) candidates() []candidate {
	var all []candidate
	for round := range max(p.rounds, 1) {
		all = append(all, p.round(round%2 == 1)...)
	}
	return all
}

func (p programs) round(turned bool) []candidate {
	all := []candidate{{nameMosquitto, p.startMosquitto}}
	if p.nats != "" {
		all = append(all, candidate{nameNats + oneNode, p.startNats(1)}, candidate{nameNats + threeNodes, p.startNats(3)})
	}
	if p.rumqttd != "" {
		all = append(all, candidate{nameRumqttd, p.startRumqttd})
	}
	if p.minimal != "" {
		all = append(all, p.minimals()...)
	}
	if p.covey == "" {
		return all
	}
	if p.tls {
		return append(all, p.transports()...)
	}
	for _, nodes := range []int{1, 3} {
		all = append(all, p.binaries(nodes, turned)...)
	}
	return all
}

// binaries returns the present binary, and before it the earlier one, if there is one. A round that is turned has the
// opposite order, because a machine is faster or slower for minutes.
func (p programs) binaries(nodes int, turned bool) []candidate {
	suffix := threeNodes
	if nodes == 1 {
		suffix = oneNode
	}
	now := candidate{nameNow + suffix, p.startCovey(nodes)}
	if p.before == "" {
		return []candidate{now}
	}
	before := candidate{nameBefore + suffix, programs{covey: p.before}.startCovey(nodes)}
	if turned {
		return []candidate{now, before}
	}
	return []candidate{before, now}
}

func single(name, directory string, port int, who account, program string, arguments ...string) (*running, error) {
	command, err := launch(directory, program, arguments...)
	if err != nil {
		return nil, err
	}
	b := &running{name: name, addresses: []string{fmt.Sprintf("127.0.0.1:%d", port)}, who: who,
		pids: []int{command.Process.Pid}, commands: []*exec.Cmd{command}}
	if err := b.awaitListening(); err != nil {
		_ = b.stop()
		return nil, fmt.Errorf("%w; its output: %s", err, tail(directory))
	}
	return b, nil
}

// startMosquitto starts Mosquitto with persistence, which writes the whole store every 30 minutes and at the end.
// Mosquitto has no setting that syncs before it acknowledges.
func (p programs) startMosquitto(directory string, port int) (*running, error) {
	passwords := filepath.Join(directory, "passwords")
	create := exec.Command("mosquitto_passwd", "-b", "-c", passwords, bench.user, bench.password)
	if out, err := create.CombinedOutput(); err != nil {
		return nil, fmt.Errorf("mosquitto_passwd: %w: %s", err, out)
	}
	lines := []string{
		fmt.Sprintf("listener %d 127.0.0.1", port),
		"allow_anonymous false", "password_file " + passwords,
		"persistence true", "persistence_location " + directory + "/",
		"max_queued_messages 0", fmt.Sprintf("max_inflight_messages %d", mostInflight),
		"log_type error", "log_type warning",
	}
	if os.Getuid() == 0 {
		lines = append(lines, "user root")
	}
	config, err := write(directory, "mosquitto.conf", lines...)
	if err != nil {
		return nil, err
	}
	return single(nameMosquitto, directory, port, bench, p.mosquitto, "-c", config)
}

// startNats starts servers with JetStream, which syncs every two minutes. Each server has a replica of every stream.
func (p programs) startNats(nodes int) starter {
	return func(directory string, port int) (*running, error) {
		b := &running{name: nameNats, who: bench}
		for n := range nodes {
			own := filepath.Join(directory, fmt.Sprint(n))
			if err := os.Mkdir(own, 0o700); err != nil {
				return nil, err
			}
			config, err := write(own, "nats.conf", natsConfig(own, port, n, nodes)...)
			if err != nil {
				return nil, err
			}
			command, err := launch(own, p.nats, "-c", config)
			if err != nil {
				return nil, errors.Join(err, b.stop())
			}
			b.addresses = append(b.addresses, fmt.Sprintf("127.0.0.1:%d", port+n))
			b.pids, b.commands = append(b.pids, command.Process.Pid), append(b.commands, command)
		}
		return b, b.awaitListening()
	}
}

// natsConfig returns the configuration of server n. Three ports each are for MQTT, for NATS and for the cluster.
func natsConfig(directory string, port, n, nodes int) []string {
	lines := []string{
		fmt.Sprintf("server_name: bench-%d", n), fmt.Sprintf("listen: 127.0.0.1:%d", port+3+n),
		fmt.Sprintf("jetstream { store_dir: %q }", filepath.Join(directory, "data")),
		fmt.Sprintf("authorization { user: %s, password: %s }", bench.user, bench.password),
		// A session may have 65,535 messages pending over all its subscriptions.
		fmt.Sprintf(`mqtt { listen: "127.0.0.1:%d", stream_replicas: %d, max_ack_pending: %d }`, port+n, nodes, mostInflight),
	}
	if nodes == 1 {
		return lines
	}
	var routes []string
	for other := range nodes {
		routes = append(routes, fmt.Sprintf(`"nats://127.0.0.1:%d"`, port+6+other))
	}
	return append(lines, fmt.Sprintf(`cluster { name: bench, listen: "127.0.0.1:%d", routes: [%s] }`, port+6+n, strings.Join(routes, ", ")))
}

func (p programs) startRumqttd(directory string, port int) (*running, error) {
	return single(nameRumqttd, directory, port, account{}, p.rumqttd, fmt.Sprint(port+1), fmt.Sprint(port))
}

// manifest is a cluster with default settings and one user who may do everything under bench/.
const manifest = `apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata:
  name: bench
spec:
  replicas: %d
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata:
  name: bench
spec:
  clusterRef:
    name: bench
  authentication:
    password:
      generate: true
  acl:
    - allow: [Publish, Subscribe]
      topics: ["bench/#"]
`

// coveyReport is the part of connect.json that is used here.
type coveyReport struct {
	Clusters []struct {
		Brokers []struct {
			Addresses []string
			HTTP      string
			Pid       *int
			Config    string
		}
		Users []struct{ Username, Password string }
	}
}

func (p programs) startCovey(replicas int) starter {
	return func(directory string, port int) (*running, error) {
		return p.startLocal(directory, port, fmt.Sprintf(manifest, replicas), nil)
	}
}

// startWith starts Covey with one more line in the spec of its cluster.
func (p programs) startWith(replicas int, field string) starter {
	return func(directory string, port int) (*running, error) {
		return p.startLocal(directory, port, manifestWith(replicas, field), nil)
	}
}

func manifestWith(replicas int, field string) string {
	return strings.Replace(fmt.Sprintf(manifest, replicas), "spec:\n", "spec:\n  "+field+"\n", 1)
}

// startLocal runs `covey local` with a manifest. `config` is nil unless its listener has TLS.
func (p programs) startLocal(directory string, port int, text string, config *tls.Config) (*running, error) {
	file, err := write(directory, "bench.yaml", text)
	if err != nil {
		return nil, err
	}
	data := filepath.Join(directory, "data")
	line := p.cgroup.enter(p.covey, "local", file, "--data", data, "--port", fmt.Sprint(port))
	command, err := launch(directory, line[0], line[1:]...)
	if err != nil {
		return nil, err
	}
	b := &running{name: nameNow, commands: []*exec.Cmd{command}}
	if err := b.readReport(filepath.Join(data, "connect.json")); err != nil {
		_ = b.stop()
		return nil, fmt.Errorf("%w; its output: %s", err, tail(directory))
	}
	b.who.tls = config
	return b, b.awaitListening()
}

// readReport waits for the file that `covey local` writes when all brokers are ready, and reads it.
func (b *running) readReport(file string) error {
	deadline := time.Now().Add(startTimeout)
	text, err := os.ReadFile(file)
	for err != nil {
		if time.Now().After(deadline) {
			return fmt.Errorf("covey local is not ready: %w", err)
		}
		time.Sleep(50 * time.Millisecond)
		text, err = os.ReadFile(file)
	}
	var report coveyReport
	if err := json.Unmarshal(text, &report); err != nil {
		return err
	}
	if len(report.Clusters) != 1 || len(report.Clusters[0].Users) != 1 {
		return fmt.Errorf("%s: expected one cluster with one user", file)
	}
	for _, broker := range report.Clusters[0].Brokers {
		if len(broker.Addresses) == 0 || broker.Pid == nil {
			return fmt.Errorf("%s: a broker without address or process", file)
		}
		b.addresses = append(b.addresses, broker.Addresses[0])
		b.pids = append(b.pids, *broker.Pid)
		b.metrics = append(b.metrics, "http://"+broker.HTTP+"/metrics")
		b.data = append(b.data, filepath.Join(filepath.Dir(broker.Config), "data"))
	}
	user := report.Clusters[0].Users[0]
	b.who = account{user: user.Username, password: user.Password}
	return nil
}

func write(directory, name string, lines ...string) (string, error) {
	path := filepath.Join(directory, name)
	return path, os.WriteFile(path, []byte(strings.Join(lines, "\n")+"\n"), 0o600)
}

// tail returns the last 500 bytes of a broker's output.
func tail(directory string) string {
	text, err := os.ReadFile(filepath.Join(directory, "log"))
	if err != nil {
		return err.Error()
	}
	return string(text[max(0, len(text)-500):])
}
