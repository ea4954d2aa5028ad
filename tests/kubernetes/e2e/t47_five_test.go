package e2e

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"
)

// shortPauses has the settings of a rollout that waits less than by default.
const shortPauses = "  rollout: {minReadySeconds: 2, drain: {waitEndpointRemoval: 1s}}\n"

// TestFiveNodes grows a cluster from one node to three and to five under load, upgrades the operator, which replaces all brokers,
// drains every machine while another change rolls out, and shrinks the cluster under load. At most one node may be unavailable
// at a time, and no critical alert may fire. At last it loses a machine with its volume. No acknowledged job may be lost.
func TestFiveNodes(t *testing.T) {
	onOwnCluster(t)
	s := newScenario(t, "five")
	ask := s.prometheus()
	// Not on chosen machines: the scheduler shall spread five brokers over five machines.
	s.createWith(1, shortPauses+"  storage: {replaceLostVolume: Auto}\n")
	worker, dispatcher := s.department()
	// Publishers wait for some of their acknowledgements: the first node has all clients, and its pod is replaced once there are
	// three nodes, because its configuration has the number of first members.
	grows(s, 3, 250, worker, dispatcher)
	grows(s, 5, 450, worker, dispatcher)
	story := s.story("five", endless, 30, worker, dispatcher)
	story.published(100)

	s.Run("an upgrade of the operator rolls one cluster after the other", upgradesFleet)
	story.published(30)
	s.Run("every machine drains while a change rolls out", func(s *scenario) {
		atMostOneOut(s, map[string]int{s.cluster: 5})
		begin, before := time.Now(), uids(s)
		s.patch(`{"spec": {"rollout": {"drain": {"rate": 400}}}}`)
		for _, pod := range s.pods() {
			drain(s, pod.Spec.NodeName)
		}
		replaced(s, before)
		s.Logf("rolled and drained after %v", time.Since(begin).Round(time.Second))
	})
	story.published(30)
	s.Run("a machine drains when nothing else moves", func(s *scenario) {
		drain(s, s.pods()[0].Spec.NodeName)
		s.eventually(2*time.Minute, "settled after the drain", func() error { return settled(s) })
	})
	story.published(30)
	story.endNow()
	s.Run("five nodes become three", func(s *scenario) {
		story := s.story("shrink", 20000, 500, worker, dispatcher, "-publishers", "50")
		story.published(1000)
		atMostOneOut(s, map[string]int{s.cluster: 3})
		s.kubectl("scale", "-n", s.namespace, "mqttcluster", s.cluster, "--replicas=3")
		took := s.eventually(4*time.Minute, "three nodes", func() error {
			if pods := s.pods(); len(pods) != 3 {
				return fmt.Errorf("%d pods", len(pods))
			}
			return settled(s)
		})
		s.Logf("three nodes after %v", took.Round(time.Second))
		story.end()
		// While leaders and voters move, publishers wait for some of their acknowledgements.
		story.kept(250)
	})
	s.Run("kept volumes join again", func(s *scenario) {
		s.kubectl("scale", "-n", s.namespace, "mqttcluster", s.cluster, "--replicas=5")
		s.eventually(3*time.Minute, "five nodes again", func() error {
			if pods := s.pods(); len(pods) != 5 {
				return fmt.Errorf("%d pods", len(pods))
			}
			return settled(s)
		})
	})
	s.Run("no critical alert has fired", func(s *scenario) { noCriticalAlert(s, ask) })
	s.Run("a machine is lost with its volume", func(s *scenario) {
		s.patch(`{"spec": {"storage": {"replaceLostVolume": "Manual"}}}`)
		story := s.story("machine", 2000, 30, worker, dispatcher)
		story.published(100)
		lost := s.onlyBroker()
		machine := lost.Spec.NodeName
		claim := "data-" + lost.Metadata.Name
		identity := func() string {
			return s.kubectl("get", "-n", s.namespace, "pvc", claim, "-o", "jsonpath={.metadata.uid}{.metadata.deletionTimestamp}")
		}
		before := identity()
		s.script("crash", machine)
		defer s.script("boot", machine)
		s.kubectl("delete", "node", machine)
		// Kubernetes takes about a minute to delete the pods of a machine that is gone.
		s.Log(s.explainsWithin(5*time.Minute, "Degraded", "VolumeLost", "kubectl delete pvc "+claim))
		if after := identity(); after != before {
			s.Fatalf("%s was deleted although replaceLostVolume is Manual: %s, before %s", claim, after, before)
		}
		s.patch(`{"spec": {"storage": {"replaceLostVolume": "Auto"}}}`)
		took := s.eventually(5*time.Minute, lost.Metadata.Name+" on another machine", func() error {
			pod, err := s.get("pod", lost.Metadata.Name)
			if err != nil {
				return err
			}
			if node := pod.Spec.NodeName; node == machine || node == "" {
				return fmt.Errorf("it is on machine %q", node)
			}
			return settled(s)
		})
		s.Logf("replaced after %v", took.Round(time.Second))
		story.end()
	})
}

// onlyBroker returns a pod that is alone on its machine, which runs neither the control plane nor the operator.
func (s *scenario) onlyBroker() object {
	s.Helper()
	brokers := map[string][]object{}
	for _, pod := range s.pods() {
		brokers[pod.Spec.NodeName] = append(brokers[pod.Spec.NodeName], pod)
	}
	delete(brokers, controlPlane)
	for _, pod := range s.operatorPods() {
		delete(brokers, pod.Spec.NodeName)
	}
	for _, pods := range brokers {
		if len(pods) == 1 {
			return pods[0]
		}
	}
	s.Fatalf("no machine has one broker alone: %v", brokers)
	return object{}
}

// grows scales the cluster up while 500 jobs a second are published. All nodes must be available within a minute, and `least`
// jobs a second be acknowledged.
func grows(s *scenario, replicas int, least float64, worker, dispatcher login) {
	s.Helper()
	story := s.story(fmt.Sprintf("growth-%d", replicas), 20000, 500, worker, dispatcher, "-publishers", "50")
	story.published(1000)
	s.kubectl("scale", "-n", s.namespace, "mqttcluster", s.cluster, fmt.Sprintf("--replicas=%d", replicas))
	took := s.eventually(time.Minute, fmt.Sprintf("%d nodes available", replicas), func() error { return errors.Join(s.ready(), serving(s)) })
	s.Logf("%d nodes ready after %v", replicas, took.Round(time.Second))
	took = s.eventually(4*time.Minute, "settled after growing", func() error { return settled(s) })
	s.Logf("settled after %v", took.Round(time.Second))
	story.end()
	story.kept(least)
}

// upgradesFleet upgrades the operator while there are two further clusters, of one node each, and kills it when the first
// cluster has begun to roll. The upgrade changes the image of all brokers. At most one of all nodes may be unavailable at a time.
func upgradesFleet(s *scenario) {
	clusters, sizes := []*scenario{s}, map[string]int{s.cluster: 5}
	for _, name := range []string{"second", "third"} {
		other := *s
		other.cluster = name
		clusters = append(clusters, &other)
		sizes[name] = 1
		s.apply(clusterManifest(name, 1, shortPauses))
	}
	s.Cleanup(func() { s.kubectl("delete", "-n", s.namespace, "mqttclusters", "second", "third", "--timeout=60s") })
	pods := func() map[string]string {
		found := map[string]string{}
		for _, cluster := range clusters {
			maps.Copy(found, uids(cluster))
		}
		return found
	}
	for _, cluster := range clusters {
		cluster.settles()
	}
	atMostOneOut(s, sizes)
	begin, before := time.Now(), pods()
	// Another name of the same image.
	s.install("--set", "maxRollingClusters=1", "--set", "image.repository=docker.io/library/covey")
	installAgain()
	s.eventually(time.Minute, "the first cluster rolls", func() error {
		if maps.Equal(before, pods()) {
			return errors.New("no pod was replaced")
		}
		return nil
	})
	// The next operator does not know whose turn it is.
	killOperator(s)
	for _, cluster := range clusters {
		replaced(cluster, before)
	}
	s.Logf("three clusters rolled after %v", time.Since(begin).Round(time.Second))
}

// killOperator kills the process of the operator, which does not release its Lease.
func killOperator(s *scenario) {
	s.Helper()
	var operators []object
	// The one from before the upgrade may still be stopping.
	s.eventually(time.Minute, "one operator runs", func() error {
		if operators = s.operatorPods(); len(operators) != 1 {
			return fmt.Errorf("%d operators run", len(operators))
		}
		return nil
	})
	kill(s, operators[0].Metadata.Name)
}

// noCriticalAlert fails if a critical alert has fired since Prometheus was started, by its own rules or by the operator's.
func noCriticalAlert(s *scenario, ask query) {
	s.Helper()
	// This alert was pending while nodes were replaced. Without it the rules have not been evaluated.
	s.series(ask, 10*time.Second, fmt.Sprintf(`count_over_time(ALERTS{alertname="MqttClusterDegraded", namespace=%q}[1h])`, s.namespace), 1)
	// The volumes are folders on the disk of this machine, which may be short of space whatever the brokers do.
	critical := `severity="critical"`
	low, err := ask(`min_over_time(mqtt_broker_storage_free_bytes[1h]) / max_over_time(mqtt_broker_storage_capacity_bytes[1h]) < 0.2`)
	if err != nil {
		s.Fatal(err)
	}
	if len(low) > 0 {
		s.Log("less than 20 % of the disk of this machine is free, so MqttStorageLow is expected")
		critical += `, alertname!="MqttStorageLow"`
	}
	// Alerts about the operator have no namespace.
	fired, err := ask(fmt.Sprintf(`count_over_time(ALERTS{%s, alertstate="firing", namespace=~"|%s"}[1h])
		or count_over_time(mqtt_operator_alert_active{%s, namespace=%q}[1h])`, critical, s.namespace, critical, s.namespace))
	if err != nil || len(fired) > 0 {
		s.Errorf("critical alerts have fired: %v, %v", fired, err)
	}
}

// replaced waits until none of these pods is left and the cluster has settled.
func replaced(s *scenario, before map[string]string) {
	s.Helper()
	s.eventually(5*time.Minute, "every pod of "+s.cluster+" replaced", func() error {
		for name, uid := range uids(s) {
			if before[name] == uid {
				return fmt.Errorf("%s runs the earlier template", name)
			}
		}
		return settled(s)
	})
}

// serving returns nil if conditions Available and QuorumHealthy are True.
func serving(s *scenario) error {
	o, err := s.get("mqttcluster", s.cluster)
	if err != nil {
		return err
	}
	for _, name := range []string{"Available", "QuorumHealthy"} {
		if c := o.condition(name); c.Status != "True" {
			return fmt.Errorf("%s=%s (%s: %s)", name, c.Status, c.Reason, c.Message)
		}
	}
	return nil
}

// settled returns nil if the cluster is ready, neither progressing nor degraded, and its budget permits one disruption.
func settled(s *scenario) error {
	o, err := s.get("mqttcluster", s.cluster)
	if err != nil {
		return err
	}
	if c := o.condition("Progressing"); c.Reason != "Settled" {
		return fmt.Errorf("Progressing (%s: %s)", c.Reason, c.Message)
	}
	if c := o.condition("Degraded"); c.Status != "False" {
		return fmt.Errorf("Degraded (%s: %s)", c.Reason, c.Message)
	}
	budget, err := s.get("poddisruptionbudget", s.cluster)
	if err != nil {
		return err
	}
	if budget.Status.DisruptionsAllowed != 1 {
		return fmt.Errorf("the budget permits %d disruptions", budget.Status.DisruptionsAllowed)
	}
	return errors.Join(s.ready(), serving(s))
}

// atMostOneOut samples the pods of clusters until the test ends, and fails it if more than one of all their nodes was unavailable
// at a time. sizes has the number of nodes that each cluster has at least.
func atMostOneOut(s *scenario, sizes map[string]int) {
	s.Helper()
	var most []string
	samples, stop := 0, make(chan struct{})
	var sampler sync.WaitGroup
	sampler.Go(func() {
		for {
			select {
			case <-stop:
				return
			case <-time.After(300 * time.Millisecond):
			}
			pods, err := tryList("-n", s.namespace, "pods", "-l", "covey.io/cluster")
			if err != nil {
				continue
			}
			samples++
			if out := unavailable(pods, sizes); len(out) > max(1, len(most)) {
				most = out
				s.Logf("unavailable at the same time: %q", out)
				for _, name := range out {
					// A pod whose broker has not started has no log.
					text, err := try(tool("kubectl", "-n", s.namespace, "logs", name, "--since=20s", "--tail=60"))
					s.Logf("log of %s: %v\n%s", name, err, text)
				}
			}
		}
	})
	s.Cleanup(func() {
		close(stop)
		sampler.Wait()
		if samples == 0 || len(most) > 1 {
			s.Errorf("%d samples; unavailable at the same time: %q", samples, most)
		}
	})
}

// unavailable returns the names of the pods that are not ready, and one name for each that is missing.
func unavailable(pods []object, sizes map[string]int) []string {
	var out []string
	for cluster, size := range sizes {
		found := 0
		for _, pod := range pods {
			if pod.Metadata.Labels["covey.io/cluster"] != cluster {
				continue
			}
			found++
			if pod.condition("Ready").Status != "True" {
				out = append(out, pod.Metadata.Name)
			}
		}
		for range size - found {
			out = append(out, cluster+"-?")
		}
	}
	return out
}

// TestUnavailableNodesAreCounted checks what fails atMostOneOut.
func TestUnavailableNodesAreCounted(t *testing.T) {
	pod := func(cluster, ready string) object {
		var o object
		o.Metadata.Name, o.Metadata.Labels = cluster+"-0", map[string]string{"covey.io/cluster": cluster}
		o.Status.Conditions = []condition{{Type: "Ready", Status: ready}}
		return o
	}
	pods := []object{pod("a", "True"), pod("a", "False"), pod("b", "True"), pod("b", "True"), pod("other", "False")}
	for size, want := range map[int][]string{1: {"a-0"}, 2: {"a-0"}, 4: {"a-0", "a-?", "a-?", "b-?", "b-?"}} {
		out := unavailable(pods, map[string]int{"a": size, "b": size})
		slices.Sort(out)
		if !slices.Equal(out, want) {
			t.Errorf("of %d nodes each %q are unavailable instead of %q", size, out, want)
		}
	}
}

// drain drains the broker from a machine and uncordons the machine. It waits for the disruption budget.
func drain(s *scenario, node string) {
	s.Helper()
	begin := time.Now()
	_, err := try(tool("kubectl", "drain", node, "--pod-selector=covey.io/cluster="+s.cluster, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=180s"))
	// Also if it failed, for the scenarios that follow.
	s.kubectl("uncordon", node)
	if err != nil {
		s.Fatal(err)
	}
	s.Logf("%s drained after %v", node, time.Since(begin).Round(time.Second))
}
