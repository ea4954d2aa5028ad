package e2e

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestVolumes loses, damages and enlarges volumes of a running cluster, and restores one from an old copy. It repairs the cluster
// with the commands of docs/recovery.md or of the condition. No acknowledged job may be lost.
func TestVolumes(t *testing.T) {
	onOwnCluster(t)
	s := newScenario(t, "volumes")
	s.create()
	worker, dispatcher := s.department()
	wait := s.inline("gitops", "kubectl wait --for=condition=Ready")
	s.must(s.shell(wait + " mqttclusters,mqttusers --all -n iot --timeout=2m"))
	s.Run("one is restored from an old copy", func(s *scenario) {
		story := s.story("old", 1500, 50, worker, dispatcher)
		story.published(100)
		pod := s.pods()[1]
		copied := s.copyVolume(pod)
		// 12 s: the other nodes save the position of the node's log every 10 s.
		story.published(600)
		s.restoreVolume(pod, copied)
		message := s.explains("Degraded", "DiskRolledBack", "kubectl delete pvc")
		s.Log(message)
		s.must(s.shell(regexp.MustCompile(`kubectl delete pvc .* && kubectl delete pod \S+ -n \S+`).FindString(message)))
		s.script("wipe", s.volume(pod))
		s.settles()
		story.end()
	})
	s.Run("one is damaged, and the operator replaces it", func(s *scenario) {
		story := s.story("damaged", 750, 50, worker, dispatcher)
		story.published(100)
		pod := s.pods()[0]
		s.damageLog(pod)
		s.Log(s.explains("Degraded", "DiskDamaged", "kubectl delete pvc"))
		s.patch(`{"spec": {"storage": {"replaceLostVolume": "Auto"}}}`)
		s.kubectl("wait", "pv/"+s.volume(pod), "--for=jsonpath={.status.phase}=Released", "--timeout=1m")
		s.patch(`{"spec": {"storage": {"replaceLostVolume": "Manual"}}}`)
		s.script("wipe", s.volume(pod))
		s.settles()
		story.end()
	})
	s.Run("one is lost, and then another while a node is cut off", func(s *scenario) {
		s.eventually(time.Minute, "all nodes are shown as ready", func() error {
			if table := s.must(s.shell(s.inline("recovery", "kubectl get mqc prod -n iot"))); !strings.Contains(table, "3/3") {
				return errors.New(table)
			}
			return nil
		})
		story := s.story("one", 1500, 50, worker, dispatcher)
		story.published(100)
		pods := s.pods()
		lose := func() {
			s.documented("recovery", "kubectl delete pvc data-prod-1")
			s.script("wipe", s.volume(pods[1]))
		}
		lose()
		s.eventually(time.Minute, "the budget shows that a copy is missing", func() error {
			if budget := s.documented("recovery", "kubectl get pdb"); !regexp.MustCompile(`\s0\s+\S+\s*$`).MatchString(budget) {
				return errors.New(budget)
			}
			return nil
		})
		s.settles()
		fence(s, pods[2].Metadata.Name, func() {
			lose()
			s.eventually(time.Minute, "Ready names the node that is needed", func() error {
				message := s.documented("recovery", "kubectl get mqc prod -n iot -o jsonpath=")
				if !strings.Contains(message, "node 2") {
					return errors.New(message)
				}
				s.Log(message)
				return nil
			})
		})
		s.settles()
		story.end()
	})
	s.Run("two of three are lost", func(s *scenario) {
		story := s.story("two", 500, 100, worker, dispatcher)
		story.worker.stop(s, syscall.SIGKILL)
		story.published(500)
		s.settles()
		pods := s.pods()
		s.documented("recovery", "kubectl delete pvc data-prod-0 data-prod-1")
		for _, pod := range pods[:2] {
			s.script("wipe", s.volume(pod))
		}
		s.explains("QuorumHealthy", "QuorumLost", "have empty volumes")
		s.eventually(2*time.Minute, "covey recover agrees", func() error {
			_, err := s.tryDocumented("recovery", "kubectl exec -n iot prod-2 -- covey recover")
			return err
		})
		s.Log(s.documented("recovery", "kubectl exec -n iot prod-2 -- covey recover --yes"))
		s.settles()
		story.work()
		story.end()
	})
	s.Run("all grow", func(s *scenario) {
		story := s.story("grow", 1500, 50, worker, dispatcher)
		story.published(100)
		before := uids(s)
		s.patch(`{"spec": {"storage": {"size": "11Gi"}}}`)
		s.explains("Resizing", "ExpansionRefused", "set allowVolumeExpansion: true in StorageClass "+s.namespace)
		s.kubectl("patch", "storageclass", s.namespace, "--type=merge", "-p", `{"allowVolumeExpansion": true}`)
		s.patch(`{"spec": {"storage": {"size": "12Gi"}}}`)
		s.explains("Resizing", "VolumesGrow", "the storage driver enlarges data-"+s.cluster)
		// The volumes of the test have no driver.
		for _, pod := range s.pods() {
			s.kubectl("patch", "pv", s.volume(pod), "--type=merge", "-p", `{"spec": {"capacity": {"storage": "12Gi"}}}`)
			s.kubectl("patch", "pvc", "data-"+pod.Metadata.Name, "-n", s.namespace, "--subresource=status", "--type=merge",
				"-p", `{"status": {"capacity": {"storage": "12Gi"}}}`)
		}
		s.explains("Resizing", "SizeReached", "")
		s.settles()
		if after := uids(s); !maps.Equal(before, after) {
			s.Errorf("pods were replaced: %v, before %v", after, before)
		}
		story.end()
	})
}

// explains waits until a condition of the cluster has this reason and these words in its message, and returns the message.
func (s *scenario) explains(condition, reason, words string) string {
	s.Helper()
	return s.explainsWithin(time.Minute, condition, reason, words)
}

// explainsWithin is explains with another time limit.
func (s *scenario) explainsWithin(limit time.Duration, condition, reason, words string) string {
	s.Helper()
	var message string
	s.eventually(limit, condition+" has the reason "+reason, func() error {
		o, err := s.get("mqttcluster", s.cluster)
		if err != nil {
			return err
		}
		c := o.condition(condition)
		message = c.Message
		if c.Reason != reason || !strings.Contains(message, words) {
			return fmt.Errorf("%s=%s (%s: %s)", c.Type, c.Status, c.Reason, message)
		}
		return nil
	})
	return message
}

// settles waits until every node has all data.
func (s *scenario) settles() {
	s.Helper()
	took := s.eventually(3*time.Minute, "settled", func() error { return settled(s) })
	s.Logf("settled after %v", took.Round(time.Second))
}

// volume returns the name of the volume of a pod's machine.
func (s *scenario) volume(pod object) string { return pod.Spec.NodeName + "-" + s.namespace }

// directory returns the directory of the volume of a pod's machine.
func (s *scenario) directory(pod object) string {
	s.Helper()
	return s.kubectl("get", "pv", s.volume(pod), "-o", "jsonpath={.spec.hostPath.path}")
}

// copyVolume returns a directory with what the volume of a running pod has at one moment.
func (s *scenario) copyVolume(pod object) string {
	s.Helper()
	copied := s.TempDir()
	s.stopped(pod, syscall.SIGCONT, func() {
		s.must(exec.Command("cp", "-a", s.directory(pod)+"/.", copied))
	})
	return copied
}

// restoreVolume replaces what is on the volume of a running pod by a copy. The broker is killed and starts on the copy.
func (s *scenario) restoreVolume(pod object, copied string) {
	s.Helper()
	directory := s.directory(pod)
	s.stopped(pod, syscall.SIGKILL, func() {
		found, err := filepath.Glob(directory + "/*")
		if err != nil || len(found) == 0 {
			s.Fatalf("%s is empty: %v", directory, err)
		}
		s.must(exec.Command("rm", append([]string{"-r"}, found...)...))
		s.must(exec.Command("cp", "-a", copied+"/.", directory))
	})
}

// damageLog flips a bit in the header of a segment of a running pod. The broker is killed and starts on that log.
func (s *scenario) damageLog(pod object) {
	s.Helper()
	directory := s.directory(pod)
	s.stopped(pod, syscall.SIGKILL, func() {
		segments, err := filepath.Glob(directory + "/log/*.seg")
		if err != nil || len(segments) == 0 {
			s.Fatalf("%s has no segment: %v", directory, err)
		}
		content, err := os.ReadFile(segments[0])
		if err != nil {
			s.Fatal(err)
		}
		content[0] ^= 1
		if err := os.WriteFile(segments[0], content, 0); err != nil {
			s.Fatal(err)
		}
	})
}

// stopped calls `meanwhile` while the broker of a pod is stopped, and then sends it the signal.
func (s *scenario) stopped(pod object, then syscall.Signal, meanwhile func()) {
	s.Helper()
	signal(s, pod.Metadata.Name, syscall.SIGSTOP)
	meanwhile()
	signal(s, pod.Metadata.Name, then)
}
