package main

import (
	"errors"
	"fmt"
	"strconv"
	"time"
)

// Payloads with which a device reports its state.
const (
	stateOffline = "offline"
	stateOnline  = "online"
)

// crowdWarmUp is the time in which a crowd fills its sockets. Until then it takes all the time of the clients' core.
const crowdWarmUp = 4 * time.Second

// willStorm is a case in which all devices lose their connections at the same moment and return at once, as after the restart of a load
// balancer. Each has the retained will "offline", and publishes "online" to the same topic after its CONNACK. One client watches all
// these topics.
type willStorm struct {
	name    string
	devices int
	crowd   int // connections that publish at QoS 0 meanwhile, as fast as the broker reads
}

// run returns the devices a second that the watcher has seen return, and the times from the outage until their CONNACKs.
func (w willStorm) run(b *running, _ time.Duration) (outcome, error) {
	watcher, err := dial(b.address(0), "127.0.0.1", w.name, true, b.who)
	if err != nil {
		return outcome{}, err
	}
	defer watcher.socket.Close()
	if err := watcher.subscribe(w.prefix()+"+", 1); err != nil {
		return outcome{}, err
	}
	watcher.grow()
	devices, crowd := make([]*client, w.devices), make([]*client, w.crowd)
	defer closeAll(devices)
	defer closeAll(crowd)
	if err := errors.Join(inParallel(w.devices, func(n int) (err error) {
		devices[n], err = w.connect(b, n)
		return err
	}), inParallel(w.crowd, func(n int) (err error) {
		crowd[n], err = dial(b.address(n), "127.0.0.1", fmt.Sprintf("%s-crowd-%d", w.name, n), true, b.who)
		return err
	})); err != nil {
		return outcome{}, err
	}
	for _, c := range crowd {
		go flood(c)
	}
	if w.crowd > 0 {
		time.Sleep(crowdWarmUp)
	}
	start, latencies, returned := time.Now(), make([]int64, w.devices), make(chan error)
	go func() {
		closeAll(devices)
		_, err := together(w.devices, func(n int) (err error) {
			devices[n], err = w.comeBack(b, n, start)
			latencies[n] = int64(time.Since(start))
			return err
		})
		returned <- firstOf(err)
	}()
	result, err := w.watch(watcher, start)
	err = errors.Join(err, <-returned)
	result.note(latencies)
	return result, err
}

func (w willStorm) prefix() string { return fmt.Sprintf("bench/%s/", w.name) }

func (w willStorm) topic(n int) string { return w.prefix() + strconv.Itoa(n) }

func (w willStorm) connect(b *running, n int) (*client, error) {
	who := b.who
	who.willTopic = w.topic(n)
	return dial(b.address(n), fmt.Sprintf("127.3.0.%d", n%connectingAtOnce+1), fmt.Sprintf("%s-%d", w.name, n), false, who)
}

// comeBack connects until the broker admits device n, once a second as client libraries do, and reports it online.
func (w willStorm) comeBack(b *running, n int, start time.Time) (*client, error) {
	c, err := w.connect(b, n)
	for ; err != nil && time.Since(start) < stormPatience; c, err = w.connect(b, n) {
		time.Sleep(time.Second)
	}
	if err != nil {
		return nil, err
	}
	return c, errors.Join(c.publish(w.topic(n), 1<<1|retainFlag, 1, []byte(stateOnline)), c.out.Flush())
}

// watch reads until the last message of each device is "online". A device whose will has not come before that counts as lost.
func (w willStorm) watch(watcher *client, start time.Time) (outcome, error) {
	hasLeft, isOnline := make(map[string]bool), make(map[string]bool)
	_ = watcher.conn.SetReadDeadline(start.Add(stormPatience))
	for len(isOnline) < w.devices {
		payload, err := watcher.receive()
		if err != nil {
			return outcome{}, fmt.Errorf("the watcher has seen %d devices return: %w", len(isOnline), err)
		}
		if device := watcher.lastTopic(); string(payload) == stateOnline {
			isOnline[device] = true
		} else {
			hasLeft[device] = true
			delete(isOnline, device)
		}
	}
	result := counted(len(hasLeft), time.Since(start))
	result.Published, result.Lost = w.devices, w.devices-len(hasLeft)
	return result, nil
}

// flood publishes at QoS 0 to a topic without subscribers, until the connection ends.
func flood(c *client) {
	c.grow()
	for payload := make([]byte, 16); c.publish("bench/crowd", 0, 0, payload) == nil; {
	}
}
