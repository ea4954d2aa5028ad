package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	cgroupRoot = "/sys/fs/cgroup"
	// In µs. Kubernetes uses the same period for `resources.limits.cpu`.
	quotaPeriod = 100_000
)

// cgroup is the directory of a control group that this program has made.
type cgroup string

// newCgroup makes a child of this program's cgroup, whose processes together get the time of so many cores.
func newCgroup(cores float64) (cgroup, error) {
	memberships, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	parent, v1 := cpuCgroup(string(memberships))
	directory, err := os.MkdirTemp(parent, "covey-bench-")
	if err != nil {
		return "", err
	}
	g, quota := cgroup(directory), int(cores*quotaPeriod)
	if v1 {
		err = errors.Join(g.set("cpu.cfs_period_us", fmt.Sprint(quotaPeriod)), g.set("cpu.cfs_quota_us", fmt.Sprint(quota)))
	} else if err = g.set("cpu.max", fmt.Sprintf("%d %d", quota, quotaPeriod)); errors.Is(err, os.ErrNotExist) {
		err = fmt.Errorf("%s does not give the controller cpu to its children: %w", parent, err)
	}
	if err != nil {
		return "", errors.Join(err, g.remove())
	}
	return g, nil
}

// cpuCgroup returns the directory of the cgroup that has the controller cpu, from the text of /proc/self/cgroup. Version 1
// goes first, because a machine with both versions has the controller there.
func cpuCgroup(memberships string) (directory string, v1 bool) {
	directory = cgroupRoot
	for line := range strings.Lines(memberships) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, _ := strings.Cut(rest, ":")
		if slices.Contains(strings.Split(controllers, ","), "cpu") {
			return filepath.Join(cgroupRoot, "cpu", path), true
		}
		if controllers == "" {
			directory = filepath.Join(cgroupRoot, path)
		}
	}
	return directory, false
}

// set does not create the file. A plain directory would take it, and the broker would run without a quota.
func (g cgroup) set(name, value string) error {
	file, err := os.OpenFile(filepath.Join(string(g), name), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = file.WriteString(value)
	return errors.Join(err, file.Close())
}

// enter returns a command line that runs `line` in the cgroup, if there is one. A broker must be in it from its start,
// as in a pod, because it derives the number of its threads from the quota.
func (g cgroup) enter(line ...string) []string {
	if g == "" {
		return line
	}
	return append([]string{"sh", "-c", `echo $$ >"$0" && exec "$@"`, filepath.Join(string(g), "cgroup.procs")}, line...)
}

// remove waits for processes that are still ending, since the kernel removes only an empty cgroup.
func (g cgroup) remove() error {
	for deadline := time.Now().Add(stall); ; time.Sleep(50 * time.Millisecond) {
		if err := os.Remove(string(g)); !errors.Is(err, syscall.EBUSY) || time.Now().After(deadline) {
			return err
		}
	}
}
