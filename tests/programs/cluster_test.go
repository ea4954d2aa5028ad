package programs

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// schemes are the names of the listeners, in the order of the manifest.
var schemes = []string{"mqtt", "mqtts", "ws", "wss", "proxy"}

// The manifest gives a broker that gets no processor for some seconds more time before it closes its clients.
const manifest = `apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  replicas: 3
  fence: {closeClientsAfter: 10s}
  mqtt: {maxKeepAlive: 60s, topicAliasMaximum: 8}
  listeners:
  - {name: mqtt, protocol: mqtt, port: 1883}
  - {name: mqtts, protocol: mqtts, port: 8883, tls: {secretName: prod-tls}}
  - {name: ws, protocol: ws, port: 8080}
  - {name: wss, protocol: wss, port: 8443, tls: {secretName: prod-tls}}
  - {name: proxy, protocol: mqtt, port: 1884, proxyProtocol: {trusted: [127.0.0.0/8]}}
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: program}
spec:
  clusterRef: {name: prod}
  authentication: {password: {generate: true}}
  acl:
  - {allow: [Publish, Subscribe], topics: ["programs/#", "+/dollar/#", "$app/dollar/#"]}
  - {deny: [Subscribe], topics: [programs/denied]}
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: scram}
spec:
  clusterRef: {name: prod}
  username: "scram,a=b"
  authentication: {password: {generate: true, mechanism: Scram}}
  acl: [{allow: [Publish, Subscribe], topics: ["programs/#"]}]
---
apiVersion: v1
kind: Secret
metadata: {name: prod-tls}
stringData:
  tls.crt: %q
  tls.key: %q
`

// broker is what `covey local` reports about a broker.
type broker struct {
	Addresses []string
	PID       int
}

// cluster is what `covey local` reports about all.
type cluster struct {
	Brokers []broker
	Users   []struct{ Username, Password string }
	// authority is the file with the certificate that signed that of the brokers.
	authority string
	// folder has the manifest and the data.
	folder string
	// local is the process of `covey local`.
	local *exec.Cmd
}

// brokers are shared by all tests that kill none.
var brokers = &cluster{}

func TestMain(m *testing.M) {
	code := 1
	if err := brokers.start(); err != nil {
		fmt.Fprintln(os.Stderr, "the brokers:", err)
	} else {
		code = m.Run()
	}
	brokers.stop(code != 0)
	os.Exit(code)
}

// ownCluster starts three brokers for a test that kills some. The test must not be parallel: others could take the ports.
func ownCluster(t *testing.T) *cluster {
	t.Helper()
	c := &cluster{}
	t.Cleanup(func() { c.stop(t.Failed()) })
	if err := c.start(); err != nil {
		t.Fatal(err)
	}
	return c
}

// start starts three brokers with `covey local` and waits until they are ready. Call stop also after an error.
func (c *cluster) start() (err error) {
	if c.folder, err = os.MkdirTemp("", "covey-programs"); err != nil {
		return err
	}
	certificate, key, err := certificate()
	if err != nil {
		return err
	}
	c.authority = filepath.Join(c.folder, "ca.crt")
	file := filepath.Join(c.folder, "cluster.yaml")
	if err := os.WriteFile(c.authority, certificate, 0o600); err != nil {
		return err
	}
	if err := os.WriteFile(file, fmt.Appendf(nil, manifest, certificate, key), 0o600); err != nil {
		return err
	}
	port, err := freePorts(10 * len(schemes))
	if err != nil {
		return err
	}
	command := exec.Command(os.Getenv("COVEY_BINARY"), "local", file, "--data", filepath.Join(c.folder, "data"),
		"--port", fmt.Sprint(port), "--output", "json", "--log", "error")
	command.Stderr = os.Stderr
	output, err := command.StdoutPipe()
	if err != nil {
		return err
	}
	if err := command.Start(); err != nil {
		return fmt.Errorf("COVEY_BINARY must name the covey binary: %w", err)
	}
	c.local = command
	line, err := bufio.NewReader(output).ReadBytes('\n')
	if err != nil {
		return fmt.Errorf("covey local ended before it was ready: %w", err)
	}
	return c.read(line)
}

// stop ends the brokers. It removes their data and logs unless a test has failed.
func (c *cluster) stop(failed bool) {
	if c.local != nil {
		_ = c.local.Process.Signal(syscall.SIGTERM)
		_ = c.local.Process.Signal(syscall.SIGCONT)
		_ = c.local.Wait()
	}
	if failed {
		fmt.Fprintln(os.Stderr, "the logs of the brokers are kept in", c.folder)
		return
	}
	os.RemoveAll(c.folder)
}

// kill kills a broker, at most once. It stays dead until revive, because `covey local` is stopped for that time.
func (c *cluster) kill(t *testing.T, broker int) {
	t.Helper()
	if err := c.local.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(c.Brokers[broker].PID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
}

// revive has the killed broker started, and waits until it is ready: only then the report has its new process.
func (c *cluster) revive(t *testing.T, broker int) {
	t.Helper()
	if err := c.local.Process.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(pause) {
		var now cluster
		report, err := os.ReadFile(filepath.Join(c.folder, "data", "connect.json"))
		if err == nil && now.read(report) == nil && now.Brokers[broker].PID != c.Brokers[broker].PID && now.Brokers[broker].PID != 0 {
			return
		}
	}
	t.Fatalf("the killed broker is not ready after %v", patience)
}

func (c *cluster) read(report []byte) error {
	var all struct{ Clusters []*cluster }
	if err := json.Unmarshal(report, &all); err != nil {
		return err
	}
	c.Brokers, c.Users = all.Clusters[0].Brokers, all.Clusters[0].Users
	return nil
}

// url returns the address of a broker for one of the schemes.
func (c *cluster) url(broker int, scheme string) string {
	for position, name := range schemes {
		if name == scheme {
			_, port, _ := strings.Cut(c.Brokers[broker].Addresses[position], ":")
			path := ""
			if strings.HasPrefix(scheme, "ws") {
				path = "/mqtt"
			}
			return fmt.Sprintf("%s://localhost:%s%s", scheme, port, path)
		}
	}
	panic("no listener for " + scheme)
}

// freePorts returns the first of count free ports in a row, below the range for outgoing connections.
// It begins at 7000, because Chromium refuses to connect to 6000, 6566, 6665 to 6669, 6679 and 6697.
func freePorts(count int) (int, error) {
	for first := 7000 + os.Getpid()%1000; first+count < 32000; first += count {
		free := true
		for port := first; free && port < first+count; port++ {
			listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
			if free = err == nil; free {
				listener.Close()
			}
		}
		if free {
			return first, nil
		}
	}
	return 0, fmt.Errorf("there are no %d free ports in a row", count)
}

// certificate returns a certificate for localhost that is its own authority, and its key.
func certificate() ([]byte, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "localhost"}, DNSNames: []string{"localhost"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature,
	}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, nil, err
	}
	encoded, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, nil, err
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: encoded}), nil
}
