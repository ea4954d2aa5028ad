package main

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"syscall"
	"time"
)

const (
	backlogSessions = 20
	// The default of `sessions.maxQueuedMessages` for each session. So many payloads stay below `sessions.maxQueuedBytes`.
	mostBacklog = backlogSessions * 100_000
	// A broker purges a log that has stopped growing after 15 s.
	afterDrain = 25 * time.Second
)

// sample is what one broker takes at one time.
type sample struct {
	seconds      float64 // since the fill began
	memory, disk float64 // MiB
}

// watch samples the first broker of a cluster.
type watch struct {
	broker  *running
	began   time.Time
	samples []sample
	err     error // the first one
}

func (w *watch) take() sample {
	first := running{pids: w.broker.pids[:1]}
	memory, memoryErr := first.resident()
	disk, diskErr := allocated(w.broker.data[0])
	if w.err == nil {
		w.err = errors.Join(memoryErr, diskErr)
	}
	s := sample{time.Since(w.began).Seconds(), float64(memory) / mebibyte, float64(disk) / mebibyte}
	w.samples = append(w.samples, s)
	return s
}

// during samples once a second while `work` runs, and returns one more sample from its end.
func (w *watch) during(work func()) sample {
	done, second := make(chan struct{}), time.NewTicker(time.Second)
	defer second.Stop()
	go func() {
		defer close(done)
		work()
	}()
	for {
		select {
		case <-second.C:
			w.take()
		case <-done:
			return w.take()
		}
	}
}

// allocated returns the bytes that the files of a data directory take on the disk, without the file `spare`, which has no
// content. It counts blocks, as du does, because the length of a sparse file says nothing about how full a volume is.
func allocated(directory string) (bytes int64, err error) {
	err = filepath.Walk(directory, func(path string, info fs.FileInfo, err error) error {
		// The broker deletes files meanwhile.
		if errors.Is(err, fs.ErrNotExist) && path != directory {
			return nil
		}
		if err == nil && info.Mode().IsRegular() && path != filepath.Join(directory, "spare") {
			bytes += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return err
	})
	return bytes, err
}

// measureBacklog fills and drains queues on three nodes, and prints and draws what one of the brokers takes meanwhile.
func (o options) measureBacklog(all *table, parent string) (err error) {
	stopped := withDisposable(parent, o.programs.startCovey(3), func(b *running) { err = o.watchBacklog(all, b) })
	return errors.Join(err, stopped)
}

func (o options) watchBacklog(all *table, b *running) error {
	q := queues{sessions: backlogSessions, messages: o.backlog / backlogSessions, random: true}
	w := watch{broker: b, began: time.Now()}
	var in, out outcome
	var err error
	empty := w.take()
	full := w.during(func() { in, err = q.fill(b, 0) })
	if err != nil {
		return fmt.Errorf("fill: %w", err)
	}
	drained := w.during(func() { out, err = q.drain(b, 0) })
	r := all.add(nameNow+threeNodes, growthBacklog, 1, out, err)
	after := w.during(func() { time.Sleep(afterDrain) })
	if w.err != nil {
		return w.err
	}
	var peak sample
	var memory, disk []point
	for _, s := range w.samples {
		peak.memory, peak.disk = max(peak.memory, s.memory), max(peak.disk, s.disk)
		memory, disk = append(memory, point{s.seconds, s.memory}), append(disk, point{s.seconds, s.disk})
	}
	title := fmt.Sprintf("One of three brokers with a backlog: %s messages of %d bytes for %d sessions",
		grouped(float64(o.backlog)), payloadSize, q.sessions)
	fmt.Printf("### %s\n\n%s.\n\n| | seconds | a second | arrived |\n|---|---:|---:|---|\n", growthBacklog, title)
	fmt.Printf("| fill | %.1f | %.0f | |\n", full.seconds, in.Rate)
	fmt.Printf("| drain | %.1f | %.0f | %s |\n\n", drained.seconds-full.seconds, out.Rate, r.note)
	fmt.Printf("| MiB | empty | full | drained | %.0f s after | peak |\n|---|---:|---:|---:|---:|---:|\n", afterDrain.Seconds())
	const figures = "| %s | %.0f | %.0f | %.0f | %.0f | %.0f |\n"
	fmt.Printf(figures, "resident memory", empty.memory, full.memory, drained.memory, after.memory, peak.memory)
	fmt.Printf(figures+"\n", "data directory", empty.disk, full.disk, drained.disk, after.disk, peak.disk)
	if r.failed {
		return nil
	}
	events := []event{{"full", full.seconds}, {"drained", drained.seconds}}
	return draw(o.growth, growthBacklog, title,
		chart{xLabel: "time, s", yLabel: "resident memory, MiB", curves: []curve{{points: memory}}, events: events},
		chart{xLabel: "time, s", yLabel: "data directory, MiB", curves: []curve{{points: disk}}, events: events})
}
