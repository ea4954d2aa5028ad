package e2e

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// proxied has HAProxy in front of the brokers and users in MariaDB. A pod of HAProxy that is replaced keeps its clients for
// 50 s. Until then the other one is replaced as well, so that no client moves twice: its successor has 40 s to start, and
// must be ready for 10 s.
const proxied = `  rollout: {minReadySeconds: 2, drain: {waitEndpointRemoval: 1s, deadline: 50s}}
  proxy: {image: "localhost/covey-haproxy:bookworm"}
  authentication:
    sql: {host: mariadb, secretName: mariadb-mqtt, tls: false, cacheTtl: 5s}
`

// database is a MariaDB without tables. It does not look up the name of its machine (--force).
const database = `apiVersion: v1
kind: Pod
metadata: {name: mariadb, labels: {app: mariadb}}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 65534}
  containers:
  - name: mariadb
    image: localhost/covey-mariadb:bookworm
    workingDir: /data
    command:
    - sh
    - -c
    - mariadb-install-db --no-defaults --datadir=/data --auth-root-authentication-method=normal --skip-test-db --force &&
      exec mariadbd --no-defaults --datadir=/data --socket=/data/socket --skip-name-resolve
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
---
apiVersion: v1
kind: Service
metadata: {name: mariadb}
spec: {selector: {app: mariadb}, ports: [{port: 3306}]}
---
apiVersion: v1
kind: Secret
metadata: {name: mariadb-mqtt}
stringData: {username: covey, password: of the brokers}
`

// tables are those of EMQX 4, with users of the password "open sesame".
const tables = `create database mqtt; use mqtt;
create table mqtt_user (id int unsigned auto_increment primary key, username varchar(100) unique, password varchar(100),
  salt varchar(35), is_superuser tinyint(1) default 0, created datetime);
create table mqtt_acl (id int unsigned auto_increment primary key, allow int default 1, ipaddr varchar(60),
  username varchar(100), clientid varchar(100), access int not null, topic varchar(100) not null);
insert into mqtt_user (username, password) values ('worker', sha2('open sesame', 256)),
  ('dispatcher', sha2('open sesame', 256)), ('visitor', sha2('open sesame', 256));
insert into mqtt_acl (username, access, topic) values ('worker', 1, 'jobs/#'), ('dispatcher', 2, 'jobs/#'), ('visitor', 2, 'plans/#');
create user covey identified by 'of the brokers'; grant select on mqtt.* to covey;`

// TestProxy publishes jobs through HAProxy, with users in a database, while brokers and pods of HAProxy are killed, and
// HAProxy is reloaded and replaced. No acknowledged job may be lost, and brokers must go by the address of the client.
func TestProxy(t *testing.T) {
	onOwnCluster(t)
	s := newScenario(t, "haproxy")
	s.apply(database)
	s.createWith(3, proxied)
	s.eventually(time.Minute, "the database has its tables", func() error { return s.sql(tables) })
	s.eventually(time.Minute, "the Service leads to HAProxy", s.leadsToProxy)
	story := s.story("proxy", endless, 25, login{"worker", "open sesame"}, dispatcherRow)
	story.published(50)

	story.moves("each broker was killed", func() {
		for _, pod := range s.pods() {
			s.killAndAwait(pod)
		}
	})
	story.moves("each pod of HAProxy was killed", func() {
		for _, name := range s.proxies() {
			s.kubectl("delete", "-n", s.namespace, "pod", name, "--now")
			s.proxies(name)
		}
	})
	story.staysDuringReload()
	worker, publisher := story.moves("the pods of HAProxy were replaced", func() {
		former := s.proxies()
		s.patch(`{"spec": {"proxy": {"resources": {"limits": {"memory": "512Mi"}}}}}`)
		// The former pods keep their clients meanwhile.
		changedRows(s)
		s.proxies(former...)
	})
	if worker > 1 || publisher > 1 {
		s.Errorf("the replacement disconnected the worker %d times and the publisher %d times", worker, publisher)
	}
	s.knowsItsAddress("deploy.docer.wps.cn")
	story.endNow()
	s.rulesByAddress()
	s.bansByAddress()
	// A deletion in the foreground ends only if the operator creates no child again. This cluster has the most kinds of them.
	s.kubectl("delete", "-n", s.namespace, "mqttcluster", s.cluster, "--cascade=foreground", "--timeout=120s")
}

// dispatcherRow is a user in the database.
var dispatcherRow = login{"dispatcher", "open sesame"}

// staysDuringReload changes the configuration of HAProxy. The same containers must take it over, and neither disconnect a
// client nor refuse one.
func (s *story) staysDuringReload() {
	s.Helper()
	state := func() string {
		pods := s.kubectl("get", "pods", "-n", s.namespace, "-l", s.component("proxy"), "-o",
			"jsonpath={.items[*].metadata.name} {.items[*].status.containerStatuses[0].restartCount}")
		return fmt.Sprintf("pods and their restarts: %s, connections of the worker: %d, of the publisher: %d", pods,
			len(entries(s.received, "connected")), len(entries(s.sent, "connected")))
	}
	// Fresh jobs prove that the worker has settled too: it may have lost one pod after the other.
	flows := func() {
		s.published(25)
		s.reached(time.Minute, s.received, "job", len(entries(s.received, "job"))+25)
	}
	names, address := s.proxies(), s.serviceAddress()
	flows()
	before := state()
	s.patch(`{"spec": {"proxy": {"stickyByClientId": ["mqtt"]}}}`)
	took := s.eventually(90*time.Second, "each pod of HAProxy has reloaded", func() error {
		err := errors.Join(s.namesBrokers(names[0]), s.namesBrokers(names[1]))
		if got := s.probe(address, dispatcherRow, "-id", "passing"); got.Connack < 0 {
			s.Errorf("a client got no answer during the reload: %+v", got)
		}
		return err
	})
	flows()
	if after := state(); after != before {
		s.Errorf("before the reload %s; after it %s", before, after)
	}
	s.Logf("HAProxy has reloaded after %v", took.Round(time.Second))
}

// namesBrokers returns nil if a pod of HAProxy has found all brokers by the names of their pods, as stickyByClientId makes it.
func (s *scenario) namesBrokers(pod string) error {
	page, err := http(s.namespace, pod, 9464, "/metrics")
	if err != nil {
		return err
	}
	brokers, _ := metric(page, "haproxy_backend_active_servers")
	if named := strings.Contains(page, `server="`+s.cluster+`-0"`); !named || brokers != 3 {
		return fmt.Errorf("%s has %v brokers; by name: %v", pod, brokers, named)
	}
	return nil
}

// clientAddresses returns the addresses of the clients' machine. Which one a pod sees depends on the machine of that pod.
func (s *scenario) clientAddresses() []string {
	s.Helper()
	var own []string
	listed := s.must(inCluster("ip", "-o", "address", "show", "scope", "global"))
	for _, found := range regexp.MustCompile(`inet ([0-9.]+)/`).FindAllStringSubmatch(listed, -1) {
		own = append(own, found[1])
	}
	return own
}

// rulesByAddress fails unless a client has the rules for its own address, and not those for the addresses of HAProxy.
func (s *scenario) rulesByAddress() {
	s.Helper()
	var rows []string
	for _, address := range s.clientAddresses() {
		rows = append(rows, fmt.Sprintf("('%s', 2, 'client')", address))
	}
	for _, pod := range s.list("pods", "-l", s.component("proxy")) {
		rows = append(rows, fmt.Sprintf("('%s', 2, 'proxy')", pod.Status.PodIP))
	}
	if err := s.sql("insert into mqtt.mqtt_acl (ipaddr, access, topic) values " + strings.Join(rows, ", ")); err != nil {
		s.Fatal(err)
	}
	address := s.serviceAddress()
	s.eventually(20*time.Second, "the rules for the address of the client", func() error {
		own := s.probe(address, dispatcherRow, "-id", "near", "-publish", "client")
		other := s.probe(address, dispatcherRow, "-id", "far", "-publish", "proxy")
		if own.Puback < 0 || own.Puback >= 0x80 || other.Puback != notAuthorized {
			return fmt.Errorf("the topic for its address: %+v; that for HAProxy: %+v", own, other)
		}
		return nil
	})
}

// bansByAddress bans the clients' machine, after which a broker must refuse a client that comes through HAProxy.
func (s *scenario) bansByAddress() {
	s.Helper()
	address, brokers := s.serviceAddress(), s.pods()
	s.patch(`{"spec": {"bans": [{"address": "` + strings.Join(s.clientAddresses(), `"}, {"address": "`) + `"}]}}`)
	took := s.eventually(90*time.Second, "the address of the client is banned", func() error {
		if got := s.probe(address, dispatcherRow, "-id", "banned"); got.Connack >= 0 {
			return fmt.Errorf("it got an answer: %+v", got)
		}
		for _, pod := range brokers {
			page, err := http(s.namespace, pod.Metadata.Name, 9464, "/metrics")
			if err != nil {
				return err
			}
			if count, _ := metric(page, `mqtt_broker_connections_rejected_total{reason="banned"}`); count > 0 {
				return s.leadsToProxy()
			}
		}
		return errors.New("no broker has counted a banned connection")
	})
	s.Logf("banned after %v", took.Round(time.Second))
}

// leadsToProxy returns nil if the Service leads to HAProxy.
func (s *scenario) leadsToProxy() error {
	selector := s.kubectl("get", "-n", s.namespace, "service", s.cluster, "-o", "jsonpath={.spec.selector}")
	if !strings.Contains(selector, `"app.kubernetes.io/component":"proxy"`) {
		return errors.New(selector)
	}
	return nil
}

// sql runs statements in the database.
func (s *scenario) sql(statements string) error {
	_, err := try(tool("kubectl", "exec", "-n", s.namespace, "mariadb", "--", "mariadb", "--no-defaults", "--socket=/data/socket",
		"--user=root", "--execute", statements))
	return err
}

// moves disturbs a run, after which the worker must have connected again and jobs be published. It returns how often worker and
// publisher have connected.
func (s *story) moves(what string, disturb func()) (worker, publisher int) {
	s.Helper()
	connections := func(journal string) int { return len(entries(journal, "connected")) }
	received, sent, begin := connections(s.received), connections(s.sent), time.Now()
	disturb()
	s.reached(30*time.Second, s.received, "connected", received+1)
	s.published(50)
	worker, publisher = connections(s.received)-received, connections(s.sent)-sent
	s.Logf("%s within %v: the worker connected %d times, the publisher %d times", what, time.Since(begin).Round(time.Second), worker, publisher)
	return worker, publisher
}

// killAndAwait kills the broker of a pod and waits until it is ready again.
func (s *scenario) killAndAwait(pod object) {
	s.Helper()
	name, restarts := pod.Metadata.Name, pod.Status.ContainerStatuses[0].RestartCount
	kill(s, name)
	s.eventually(time.Minute, name+" ready again", func() error {
		now, err := s.get("pod", name)
		if err == nil && (now.Status.ContainerStatuses[0].RestartCount == restarts || now.condition("Ready").Status != "True") {
			err = errors.New("it has not restarted or is not ready")
		}
		return err
	})
}

// proxies waits until HAProxy has two pods, which are ready and not among the former ones, and returns their names.
func (s *scenario) proxies(former ...string) []string {
	s.Helper()
	var names []string
	s.eventually(3*time.Minute, "two pods of HAProxy", func() error {
		names = nil
		for _, pod := range s.list("pods", "-l", s.component("proxy")) {
			name := pod.Metadata.Name
			if slices.Contains(former, name) || pod.condition("Ready").Status != "True" {
				return fmt.Errorf("%s is a former one or not ready", name)
			}
			names = append(names, name)
		}
		if len(names) != 2 {
			return fmt.Errorf("there are %q", names)
		}
		return nil
	})
	return names
}

// changedRows changes a rule of a connected user in the database, and deletes the user. Brokers must enforce both after cacheTtl.
func changedRows(s *scenario) {
	s.Helper()
	journal := filepath.Join(s.TempDir(), "visitor.jsonl")
	visitor := s.start(journal, login{"visitor", "open sesame"}.client("publisher", "-brokers", s.serviceAddress(), "-id", "visitor",
		"-topic", "plans/1", "-rate", "5")...)
	s.reached(30*time.Second, journal, "acknowledged", 1)
	for _, change := range []struct{ statement, answer string }{
		{"update mqtt.mqtt_acl set topic = 'other/#' where username = 'visitor'", "refused"},
		{"delete from mqtt.mqtt_user where username = 'visitor'", "disconnected"},
	} {
		if err := s.sql(change.statement); err != nil {
			s.Fatal(err)
		}
		took := s.eventually(15*time.Second, "the connected client "+change.answer, func() error {
			if !slices.ContainsFunc(entries(journal, change.answer), func(e entry) bool { return e.Reason == notAuthorized }) {
				return errors.New("not with 0x87")
			}
			return nil
		})
		s.Logf("%s after %v", change.answer, took.Round(time.Second))
	}
	// Its failed logins would count for the address that all clients have.
	visitor.stop(s, syscall.SIGTERM)
}

// knowsItsAddress fails unless brokers log an address of the clients' machine for a client, and no address of HAProxy.
func (s *scenario) knowsItsAddress(client string) {
	s.Helper()
	logs := s.kubectl("logs", "-n", s.namespace, "-l", s.component("broker"), "--tail=-1")
	opened := regexp.MustCompile(`peer=(\S+) client_id=`+regexp.QuoteMeta(client)+`\b.*connection opened`).FindAllStringSubmatch(logs, -1)
	own := s.clientAddresses()
	if len(opened) == 0 || slices.ContainsFunc(opened, func(line []string) bool { return !slices.Contains(own, line[1]) }) {
		s.Errorf("connections in the log: %q; the machine has the addresses %q", opened, own)
	}
}
