package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// The minimal broker of tests/minimal shows what this machine permits: docs/performance.md#the-minimal-broker.

const (
	nameMinimal = "Minimal"
	twoDisks    = ", 3 nodes, two disks"
)

// minimalCases are the cases in which each request needs a commit. The minimal broker can run no others.
var minimalCases = []string{caseConnect, caseConnects, caseSingle, caseDurablePaced, caseDurable, caseQos2, caseSubscribe,
	caseSessions, caseRetained}

func (p programs) minimals() []candidate {
	return []candidate{
		{nameMinimal + oneNode, p.startMinimal(1, "all")},
		{nameMinimal + threeNodes, p.startMinimal(3, "all")},
		{nameMinimal + twoDisks, p.startMinimal(3, "majority")},
	}
}

// startMinimal starts nodes that send an entry to "all" others, or only to as many as a "majority" needs.
func (p programs) startMinimal(nodes int, replication string) starter {
	return func(directory string, port int) (*running, error) {
		b := &running{name: nameMinimal, who: bench}
		for n := range nodes {
			own := filepath.Join(directory, fmt.Sprint(n))
			if err := os.Mkdir(own, 0o700); err != nil {
				return nil, errors.Join(err, b.stop())
			}
			command, err := launch(own, p.minimal, fmt.Sprint(port), fmt.Sprint(n), fmt.Sprint(nodes), replication)
			if err != nil {
				return nil, errors.Join(err, b.stop())
			}
			b.addresses = append(b.addresses, fmt.Sprintf("127.0.0.1:%d", port+n))
			b.metrics = append(b.metrics, fmt.Sprintf("http://127.0.0.1:%d/metrics", port+6+n))
			b.pids, b.commands = append(b.pids, command.Process.Pid), append(b.commands, command)
		}
		return b, b.awaitListening()
	}
}
