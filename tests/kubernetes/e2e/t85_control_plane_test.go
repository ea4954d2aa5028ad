package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

// operatorName is the name of the operator's Deployment and of its ClusterRole.
const operatorName = release + "-operator"

// controlPlaneFails disturbs the operator and the API server while the users of the quickstart work. No client may lose its
// connection. No other scenario may be running.
func controlPlaneFails(s *scenario) {
	onOwnCluster(s.T)
	s.settles()
	dispatcher := s.credentials("dispatcher")
	story := s.story("control", endless, 20, s.credentials("worker"), dispatcher)
	story.published(20)
	stays := func(during string, disturb func()) {
		ended := func() int {
			return len(entries(story.received, "disconnected")) + len(entries(story.sent, "disconnected"))
		}
		before := ended()
		disturb()
		story.published(20)
		if count := ended() - before; count > 0 {
			s.Errorf("%d connections ended during %s", count, during)
		}
	}
	stays("the start of the operator", func() { halfFilledOperator(s) })
	stays("the outage of the API server", func() { apiServerOutage(story, dispatcher) })
	story.endNow()
}

// halfFilledOperator starts an operator that sees the cluster and its users, but not their passwords until some passes have
// ended. The access document must stay the same.
func halfFilledOperator(s *scenario) {
	revision := s.status("acl.revision")
	s.withoutListOfSecrets(func() {
		back := s.removeOperator()
		back()
		s.operatorCounts("mqtt_operator_watch_errors_total", 1)
		s.operatorCounts(`mqtt_operator_reconcile_duration_seconds_count{controller="mqttcluster"}`, 2)
	})
	s.operatorCounts(`mqtt_operator_reconcile_total{controller="mqttcluster",result="ok"}`, 2)
	if now := s.status("acl.revision"); now != revision || now == "" {
		s.Errorf("the access revision is %q instead of %q", now, revision)
	}
}

// operatorCounts waits until a counter of the operator has at least this value.
func (s *scenario) operatorCounts(name string, least float64) {
	s.Helper()
	s.eventually(time.Minute, name, func() error {
		count, err := s.operatorMetric(name)
		if err == nil && count < least {
			err = fmt.Errorf("%v instead of %v", count, least)
		}
		return err
	})
}

// withoutListOfSecrets calls `meanwhile` while the operator may not list Secrets. It may still read and write single ones, so
// that it could record a wrong access document.
func (s *scenario) withoutListOfSecrets(meanwhile func()) {
	s.Helper()
	type rule struct{ Resources, Verbs []string }
	var role struct{ Rules []rule }
	if err := json.Unmarshal([]byte(s.kubectl("get", "clusterrole", operatorName, "-o", "json")), &role); err != nil {
		s.Fatal(err)
	}
	at := slices.IndexFunc(role.Rules, func(r rule) bool { return slices.Contains(r.Resources, "secrets") })
	if at < 0 {
		s.Fatalf("ClusterRole %s has no rule for Secrets", operatorName)
	}
	verb := fmt.Sprintf("/rules/%d/verbs/%d", at, slices.Index(role.Rules[at].Verbs, "list"))
	patch := func(operation string) {
		s.kubectl("patch", "clusterrole", operatorName, "--type=json", "-p", "["+operation+"]")
	}
	patch(fmt.Sprintf(`{"op": "remove", "path": %q}`, verb))
	defer patch(fmt.Sprintf(`{"op": "add", "path": %q, "value": "list"}`, verb))
	meanwhile()
}

// apiServerOutage suspends the API server until a broker that depended on it would have closed its clients. Then every broker
// must still admit a client and acknowledge a message, and jobs must still arrive.
func apiServerOutage(s *story, who login) {
	brokers := s.addresses()
	s.withoutAPIServer(func() {
		end := time.Now().Add(lease + closeClientsAfter + time.Second)
		if _, err := try(s.shell("timeout 2 kubectl get --raw /readyz")); err == nil {
			s.Fatal("the API server answers")
		}
		time.Sleep(time.Until(end)) // The outage itself.
		jobs := different(s.received)
		s.eventually(15*time.Second, "the brokers serve", func() error {
			for _, broker := range brokers {
				// 0x10: the topic has no subscriber.
				if got := s.probe(broker, who, "-id", "latecomer", "-publish", "jobs/late"); got.Puback != 0 && got.Puback != 0x10 {
					return fmt.Errorf("%s: %+v", broker, got)
				}
			}
			if different(s.received) == jobs {
				return errors.New("no job has arrived")
			}
			return nil
		})
	})
	s.kubectl("wait", "-n", systemNamespace, "deployment", operatorName, "--for=condition=Available", "--timeout=60s")
	// The status may be from before the outage. A new user shows that the operator works.
	s.user("newcomer", insider)
	s.settles()
}

// withoutAPIServer calls `meanwhile` while the API server is suspended, and returns when every kubelet has reported again.
//
// The controller manager is suspended until then. Its grace period of 12 s counts from the last report before the outage, so
// even a shorter outage could make it mark all pods as not ready.
func (s *scenario) withoutAPIServer(meanwhile func()) {
	s.Helper()
	s.frozen("kube-controller-manager", func() {
		s.frozen("kube-apiserver", meanwhile)
		s.eventually(time.Minute, "the API server ready", func() error {
			_, err := try(clusterScript("answers"))
			return err
		})
		for _, node := range s.list("nodes") {
			s.eventually(time.Minute, "a report of "+node.Metadata.Name, func() error {
				now, err := s.get("node", node.Metadata.Name)
				if err == nil && now.Metadata.ResourceVersion == node.Metadata.ResourceVersion {
					err = errors.New("its status is unchanged")
				}
				return err
			})
		}
	})
}

// frozen calls `meanwhile` while a program of the control plane is suspended. It resumes the program after a failure too.
func (s *scenario) frozen(program string, meanwhile func()) {
	s.Helper()
	s.script("freeze", program)
	defer s.script("thaw", program)
	meanwhile()
}
