package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const startTimeout = 60 * time.Second

// running is a running broker: one process, or the processes of one cluster.
type running struct {
	name      string
	addresses []string
	metrics   []string // URLs; only for Covey and the minimal broker
	data      []string // directories; only for Covey
	who       account
	pids      []int
	commands  []*exec.Cmd // what was started, and is stopped
}

func (b *running) address(n int) string { return b.addresses[n%len(b.addresses)] }

// pinned says whether the brokers run on core 0 and this program on core 1.
var pinned bool

// pinClients starts this program again on core 1, if it is to be pinned and may use several cores.
func pinClients() error {
	if !pinned || runtime.NumCPU() == 1 {
		return nil
	}
	taskset, err := exec.LookPath("taskset")
	if err != nil {
		return err
	}
	return syscall.Exec(taskset, append([]string{taskset, "-c", "1"}, os.Args...), os.Environ())
}

// launch starts a program with its output in the file `log` of its directory.
func launch(directory, program string, arguments ...string) (*exec.Cmd, error) {
	log, err := os.Create(filepath.Join(directory, "log"))
	if err != nil {
		return nil, err
	}
	defer log.Close()
	if pinned {
		program, arguments = "taskset", append([]string{"-c", "0", program}, arguments...)
	}
	command := exec.Command(program, arguments...)
	command.Dir, command.Stdout, command.Stderr = directory, log, log
	// Kills the child when this program ends for any reason.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command, command.Start()
}

// awaitListening waits until a client can connect to each node.
func (b *running) awaitListening() error {
	deadline := time.Now().Add(startTimeout)
	for n, address := range b.addresses {
		for {
			c, err := dial(address, "127.0.0.1", fmt.Sprintf("bench-ready-%d", n), true, b.who)
			if err == nil && c.disconnect() == nil {
				break
			}
			if time.Now().After(deadline) {
				return fmt.Errorf("%s does not accept connections: %w", b.name, err)
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	return nil
}

func (b *running) stop() error {
	_, err := together(len(b.commands), func(n int) error {
		command := b.commands[n]
		if err := command.Process.Signal(syscall.SIGTERM); err != nil {
			return err
		}
		late := time.AfterFunc(30*time.Second, func() { _ = command.Process.Kill() })
		// The signal is the status of a program that does not handle it.
		_ = command.Wait()
		if !late.Stop() {
			return errors.New(b.name + " did not end on SIGTERM")
		}
		return nil
	})
	return err
}

// resident returns the resident memory of all processes in bytes.
func (b *running) resident() (int64, error) {
	var sum int64
	for _, pid := range b.pids {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
		if err != nil {
			return 0, err
		}
		pages, err := strconv.ParseInt(strings.Fields(string(text))[1], 10, 64)
		if err != nil {
			return 0, err
		}
		sum += pages * int64(os.Getpagesize())
	}
	return sum, nil
}

// cpu returns the CPU time of all processes so far, in user and kernel mode.
func (b *running) cpu() (time.Duration, error) {
	var sum time.Duration
	for _, pid := range b.pids {
		// The clock of clock_getcpuclockid(3). /proc counts in steps of 10 ms, which an idle broker takes in seconds.
		var used unix.Timespec
		if err := unix.ClockGettime(^int32(pid)<<3|2, &used); err != nil {
			return 0, fmt.Errorf("CPU time of process %d: %w", pid, err)
		}
		sum += time.Duration(used.Nano())
	}
	return sum, nil
}

// fsyncs returns number and total seconds of the fsyncs of all processes; 0 if the broker has no metric for them.
func (b *running) fsyncs() (count, seconds float64, err error) {
	counts, err := b.metric("mqtt_broker_storage_fsync_duration_seconds_count")
	if err != nil {
		return 0, 0, err
	}
	sums, err := b.metric("mqtt_broker_storage_fsync_duration_seconds_sum")
	return sum(counts), sum(sums), err
}

// metric returns for each node the sum of all series of a metric.
func (b *running) metric(name string) ([]float64, error) {
	var nodes []float64
	for _, url := range b.metrics {
		response, err := http.Get(url)
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, sum(series(response.Body, name)))
		response.Body.Close()
	}
	return nodes, nil
}

func series(text io.Reader, name string) []float64 {
	var values []float64
	for lines := bufio.NewScanner(text); lines.Scan(); {
		labelled, number, _ := strings.Cut(lines.Text(), " ")
		found, _, _ := strings.Cut(labelled, "{")
		if value, err := strconv.ParseFloat(number, 64); err == nil && found == name {
			values = append(values, value)
		}
	}
	return values
}

func sum(values []float64) (total float64) {
	for _, value := range values {
		total += value
	}
	return total
}

// freePort returns a port that is free now, like the nine after it. All are below the ports of outgoing connections.
func freePort() (int, error) {
	for range 100 {
		base := 6000 + 10*rand.IntN(1300)
		free := true
		for port := base; port < base+10 && free; port++ {
			listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
			free = err == nil
			if free {
				listener.Close()
			}
		}
		if free {
			return base, nil
		}
	}
	return 0, fmt.Errorf("no ten free ports in a row")
}
