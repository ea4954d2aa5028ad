package main

import (
	"errors"
	"os"
	"runtime"
	"slices"
	"syscall"
	"testing"
	"time"
)

// withMinimal runs a test with the minimal broker that COVEY_MINIMAL names.
func withMinimal(t *testing.T, nodes int, replication string, use func(*running)) {
	p := programs{minimal: os.Getenv("COVEY_MINIMAL")}
	if p.minimal == "" {
		t.Skip("COVEY_MINIMAL does not name the binary of tests/minimal")
	}
	// See Pdeathsig in launch.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := withBroker(t.TempDir(), p.startMinimal(nodes, replication), use); err != nil {
		t.Fatal(err)
	}
}

func TestTheMinimalBrokerDeliversEachMessageAndSyncsItOnItsDisks(t *testing.T) {
	// CONNECTs and the SUBSCRIBE take no more syncs of a node than this.
	const setup = 6
	for _, c := range []struct {
		nodes       int
		replication string
		qos         byte
		least       float64 // syncs for each message; the slower follower may sync several at once
		disks       int     // that get messages
	}{{1, "all", 1, 1, 1}, {1, "all", 2, 2, 1}, {3, "all", 1, 2, 3}, {3, "majority", 1, 2, 2}} {
		withMinimal(t, c.nodes, c.replication, func(b *running) {
			result, failure := load{name: "minimal", qos: c.qos, lanes: 1, subscribers: 1, window: 1}.run(b, 200*time.Millisecond)
			syncs, err := b.metric("mqtt_broker_storage_fsync_duration_seconds_count")
			if err := errors.Join(failure, err); err != nil || result.Delivered != result.Published {
				t.Errorf("%+v: %+v, %v", c, result, err)
			}
			written := slices.DeleteFunc(slices.Clone(syncs), func(count float64) bool { return count <= setup })
			if sum(syncs) < c.least*float64(result.Delivered) || len(written) != c.disks {
				t.Errorf("%+v: %v syncs for %d messages", c, syncs, result.Delivered)
			}
		})
	}
}

func TestTheMinimalBrokerAcknowledgesNothingWithoutAMajority(t *testing.T) {
	withMinimal(t, 3, "all", func(b *running) {
		c, err := dial(b.address(0), "127.0.0.1", "publisher", true, b.who)
		if err != nil {
			t.Error(err)
			return
		}
		defer c.socket.Close()
		readWithin := func(limit time.Duration) error {
			_ = c.conn.SetReadDeadline(time.Now().Add(limit))
			_, _, _, err := c.read()
			return err
		}
		for _, pid := range b.pids[1:] {
			stopped := syscall.Kill(pid, syscall.SIGSTOP)
			_, err := syscall.Wait4(pid, nil, syscall.WUNTRACED, nil)
			if err := errors.Join(stopped, err); err != nil {
				t.Error(err)
			}
			defer syscall.Kill(pid, syscall.SIGCONT)
		}
		err = errors.Join(c.publish("bench/a", 1<<1, 1, nil), c.out.Flush(), readWithin(300*time.Millisecond))
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("a single node has answered: %v", err)
		}
		if err := errors.Join(syscall.Kill(b.pids[2], syscall.SIGCONT), readWithin(connectTimeout)); err != nil {
			t.Errorf("two nodes have not answered: %v", err)
		}
	})
}
