package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestAClientThatExitsLeavesCompleteLines runs itself as a client whose goroutine still writes at the exit.
func TestAClientThatExitsLeavesCompleteLines(t *testing.T) {
	if path := os.Getenv("COVEY_TEST_JOURNAL"); path != "" {
		j, err := openJournal(path)
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			for {
				j.write(record{Kind: kindDisconnected, Detail: strings.Repeat("x", 500_000)})
			}
		}()
		time.Sleep(5 * time.Millisecond)
		j.close()
		os.Exit(0)
	}
	for range 40 {
		path := filepath.Join(t.TempDir(), "journal")
		client := exec.Command(os.Args[0], "-test.run", t.Name())
		client.Env = append(os.Environ(), "COVEY_TEST_JOURNAL="+path)
		if out, err := client.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		if _, err := readJournal(path); err != nil {
			t.Fatal(err)
		}
	}
}
