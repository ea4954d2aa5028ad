package e2e

import (
	"errors"
	"maps"
	"regexp"
	"strings"
	"testing"
	"time"
)

// TestUpgrade approves a rollout after an upgrade of the operator, with the commands of docs/upgrade.md.
func TestUpgrade(t *testing.T) {
	onOwnCluster(t)
	s := newScenario(t, "upgrade")
	s.create()
	if table := s.documented("upgrade", "kubectl get mqc -A"); !strings.Contains(table, s.namespace) {
		s.Errorf("the cluster is not in the table:\n%s", table)
	}
	before := uids(s)
	s.documented("upgrade", "kubectl patch mqc prod")
	s.documented("upgrade", "helm upgrade covey")
	// With the options that the other scenarios need.
	s.install()
	s.patch(`{"spec": {"podTemplate": {"metadata": {"annotations": {"example.org/upgrade": "1"}}}}}`)
	var message string
	s.eventually(time.Minute, "UpgradePending names the command", func() error {
		message = s.documented("upgrade", "kubectl get mqc prod -n iot -o jsonpath='{.status.conditions")
		if !strings.Contains(message, "kubectl annotate") {
			return errors.New(message)
		}
		return nil
	})
	s.Log(message)
	if after := uids(s); !maps.Equal(before, after) {
		s.Errorf("pods were replaced without an approval: %v, before %v", after, before)
	}
	s.must(s.shell(regexp.MustCompile(`kubectl annotate [^;]+`).FindString(message)))
	s.eventually(time.Minute, "the approved rollout begins", func() error {
		if maps.Equal(before, uids(s)) {
			return errors.New("no pod was replaced")
		}
		return nil
	})
	if version := s.documented("upgrade", "kubectl get mqc prod -n iot -o jsonpath='{.status.version}'"); !strings.Contains(version, "pending") {
		s.Errorf("status.version does not say which pods are pending: %s", version)
	}
	s.documented("upgrade", "kubectl get mqc prod -n iot -w")
	s.settles()
}

// TestTeams installs the operator for some namespaces, and then twice, with the commands of docs/teams.md.
func TestTeams(t *testing.T) {
	onOwnCluster(t)
	s := newScenario(t, "teams")
	s.documented("teams", "kubectl create rolebinding press-users")
	if out := s.documented("teams", "kubectl auth can-i create mqttusers.covey.io"); strings.TrimSpace(out) != "yes" {
		s.Errorf("a member of the group may not create users: %s", out)
	}
	for _, team := range []string{"press", "paint"} {
		s.documented("teams", "kubectl create namespace "+team)
		s.Cleanup(func() { s.kubectl("delete", "namespace", team, "--timeout=60s") })
	}
	s.create()
	s.user("worker", insider)
	for _, start := range []string{"label namespace press", "patch mqu worker", "wait mqu worker", "get secret iot.worker-mqtt"} {
		s.documented("teams", "kubectl "+start)
	}
	s.uninstall(systemNamespace)
	s.documented("teams", "helm install covey charts/covey -n covey-system")
	s.testChart()
	// The exit code of `can-i` is that of its answer.
	if out, _ := s.tryDocumented("teams", "kubectl auth can-i list secrets -n default"); strings.TrimSpace(out) != "no" {
		s.Errorf("the operator for two namespaces may read the Secrets of others: %s", out)
	}
	s.uninstall(systemNamespace)
	// They belong to the release that made them.
	s.kubectl("delete", "-n", s.namespace, "mqttclusters", "--all", "--timeout=60s")
	s.kubectl("delete", "crd", "mqttclusters.covey.io", "mqttusers.covey.io", "mqttacls.covey.io", "mqttaccessreviews.covey.io", "--timeout=60s")
	for _, team := range []string{"press", "paint"} {
		s.documented("teams", "helm install covey charts/covey -n "+team)
		s.kubectl("wait", "deployment", "--all", "-n", team, "--for=condition=Available", "--timeout=60s")
	}
	s.uninstall("paint")
	s.uninstall("press")
	s.kubectl("delete", "crd", "mqttclusters.covey.io", "mqttusers.covey.io", "mqttacls.covey.io", "mqttaccessreviews.covey.io", "--timeout=60s")
	s.installed()
}

// uninstall removes the release of a namespace. The CRDs stay.
func (s *scenario) uninstall(namespace string) {
	s.Helper()
	s.must(tool("helm", "uninstall", release, "-n", namespace, "--wait"))
	if namespace == systemNamespace {
		installAgain()
	}
}
