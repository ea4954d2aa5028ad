package main

import (
	"os"
	"regexp"
	"syscall"
	"testing"
	"time"
)

func TestTheDrainBringsItsFillAndNoOtherCase(t *testing.T) {
	o := options{cases: regexp.MustCompile(caseDrain)}
	for _, s := range scenarios {
		if wanted := s.name == caseFill || s.name == caseDrain; o.selects(s) != wanted {
			t.Errorf("%s: selected is not %v", s.name, wanted)
		}
	}
}

func TestCPUTimeAgreesWithGetrusageWithinAMillisecond(t *testing.T) {
	own := func() time.Duration {
		var usage syscall.Rusage
		if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
			t.Fatal(err)
		}
		return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}
	broker := running{pids: []int{os.Getpid()}}
	for end := own() + 20*time.Millisecond; own() < end; {
		before := own()
		used, err := broker.cpu()
		if after := own(); err != nil || used < before-time.Millisecond || used > after+time.Millisecond {
			t.Fatalf("%v is not between %v and %v: %v", used, before, after, err)
		}
	}
}
