package e2e

import (
	"encoding/json"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"
)

// foreignID is the id of a cluster that does not exist.
const foreignID = "00000000-0000-4000-8000-000000000001"

// keptClaims deletes the MqttCluster and applies it again.
func keptClaims(s *scenario) {
	adopted(s, "kept", func([]object) { s.applyAgain() })
}

// foreignClaim is keptClaims with the id of another cluster on one volume. The operator must report that, the node must not
// serve, and every volume must keep its ids. Once the volume has its own id again the cluster needs no other repair.
func foreignClaim(s *scenario) {
	adopted(s, "foreign", func(pods []object) {
		own := s.identities(pods)[2].ClusterID
		s.setClusterID(pods[2], foreignID)
		mixed := s.identities(pods)
		s.applyAgain()
		s.Log(s.explainsWithin(3*time.Minute, "Ready", "ForeignDisk", "node 2 carries cluster "+foreignID))
		// By then the brokers have greeted each other.
		s.eventually(2*time.Minute, "only the nodes that agree serve", func() error {
			if out := unavailable(s.pods(), map[string]int{s.cluster: 3}); !slices.Equal(out, []string{pods[2].Metadata.Name}) {
				return fmt.Errorf("unavailable: %q", out)
			}
			return nil
		})
		if now := s.identities(pods); !slices.Equal(now, mixed) {
			s.Errorf("the volumes have the ids %v instead of %v", now, mixed)
		}
		s.stopped(pods[2], syscall.SIGKILL, func() { s.setClusterID(pods[2], own) })
	})
}

// adopted queues jobs for a worker that is offline, deletes the MqttCluster, and calls `again` with the former pods. The
// cluster that `again` applies must be the same one on the same disks, and deliver the jobs.
func adopted(s *scenario, topic string, again func(pods []object)) {
	onOwnCluster(s.T)
	story := s.story(topic, 200, 100, s.credentials("worker"), s.credentials("dispatcher"))
	story.worker.stop(s, syscall.SIGKILL)
	story.published(200)
	pods := s.pods()
	before := s.identities(pods)
	s.deleteCluster()
	again(pods)
	s.settles()
	if id := s.status("clusterId"); id != before[0].ClusterID {
		s.Errorf("the cluster has the id %q instead of %q", id, before[0].ClusterID)
	}
	if after := s.identities(pods); !slices.Equal(after, before) {
		s.Errorf("the volumes have the ids %v instead of %v", after, before)
	}
	story.work()
	story.end()
}

// applyAgain applies the MqttCluster of createOn, and does not wait for it.
func (s *scenario) applyAgain() {
	s.Helper()
	s.apply(clusterManifest(s.cluster, 3, s.ownVolumes()))
}

// status returns a field of the MqttCluster's status.
func (s *scenario) status(field string) string {
	s.Helper()
	return s.kubectl("get", "-n", s.namespace, "mqttcluster", s.cluster, "-o", "jsonpath={.status."+field+"}")
}

// identity says to whom a volume belongs. A volume that is emptied gets another node id.
type identity struct {
	ClusterID string `json:"clusterId"`
	NodeID    string `json:"nodeId"`
	NodeName  string `json:"nodeName"`
}

// marker is the file covey.json of a volume; see broker/log/src/marker/mod.rs.
type marker struct {
	identity
	FormatVersion int    `json:"formatVersion"`
	Incarnation   int    `json:"incarnation"`
	Checksum      string `json:"checksum"`
}

// marker returns the marker on the volume of a pod's machine, and its path.
func (s *scenario) marker(pod object) (found marker, path string) {
	s.Helper()
	path = filepath.Join(s.directory(pod), "covey.json")
	text, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(text, &found)
	}
	if err != nil {
		s.Fatal(err)
	}
	return found, path
}

// identities returns the identity of each pod's volume.
func (s *scenario) identities(pods []object) []identity {
	s.Helper()
	var all []identity
	for _, pod := range pods {
		found, _ := s.marker(pod)
		all = append(all, found.identity)
	}
	return all
}

// setClusterID assigns the volume of a pod to a cluster. Its broker must not run.
func (s *scenario) setClusterID(pod object, id string) {
	s.Helper()
	m, path := s.marker(pod)
	m.ClusterID = id
	fields := fmt.Appendf(nil, "%d %s %s %d %s", m.FormatVersion, m.ClusterID, m.NodeID, m.Incarnation, m.NodeName)
	m.Checksum = fmt.Sprintf("%08x", crc32.Checksum(fields, crc32.MakeTable(crc32.Castagnoli)))
	text, err := json.Marshal(m)
	if err == nil {
		err = os.WriteFile(path, text, 0o666)
	}
	if err != nil {
		s.Fatal(err)
	}
}
