package programs

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	"covey/tests/programs/protocol"
)

// patience is how long a test waits for what has to happen. A JVM on a busy machine needs half of it to start.
const patience = time.Minute

// pause is the time between two attempts, or two rounds.
const pause = 100 * time.Millisecond

// program is a client program that runs.
type program struct {
	mutex    sync.Mutex
	commands *json.Encoder
	links    map[string]*link
}

// link is a connection of a program.
type link struct {
	t       *testing.T
	program *program
	name    string
	events  struct {
		answers  chan protocol.Event
		messages chan protocol.Message
		ended    chan int
	}
}

// start starts a program for the time of the test.
func start(t *testing.T, command ...string) *program {
	t.Helper()
	running := exec.Command(command[0], command[1:]...)
	running.Stderr = os.Stderr
	input, err := running.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	output, err := running.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := running.Start(); err != nil {
		t.Fatal(err)
	}
	p := newProgram(input)
	read := make(chan struct{})
	go func() {
		defer close(read)
		p.read(output)
	}()
	t.Cleanup(func() {
		input.Close()
		<-read
		if err := running.Wait(); err != nil {
			t.Errorf("%s: %v", command[0], err)
		}
	})
	return p
}

func newProgram(commands io.Writer) *program {
	return &program{commands: json.NewEncoder(commands), links: map[string]*link{}}
}

// read passes events on to their connections until the program ends.
func (p *program) read(events io.Reader) {
	for decoder := json.NewDecoder(events); ; {
		var event protocol.Event
		if decoder.Decode(&event) != nil {
			return
		}
		p.mutex.Lock()
		to := p.links[event.Link]
		p.mutex.Unlock()
		switch {
		case event.Message != nil:
			to.events.messages <- *event.Message
		case event.Ended != nil:
			to.events.ended <- *event.Ended
		default:
			to.events.answers <- event
		}
	}
}

// link makes a connection and returns it with the answer of the broker.
func (p *program) link(t *testing.T, name string, login protocol.Login) (*link, protocol.Event) {
	t.Helper()
	l := &link{t: t, program: p, name: name}
	l.events.answers = make(chan protocol.Event, 1)
	l.events.messages = make(chan protocol.Message, 1000)
	l.events.ended = make(chan int, 10)
	p.mutex.Lock()
	p.links[name] = l
	p.mutex.Unlock()
	return l, l.do(protocol.Command{Do: "connect", Login: &login})
}

// do carries out a command and returns the answer.
func (l *link) do(command protocol.Command) protocol.Event {
	l.t.Helper()
	command.Link = l.name
	l.program.mutex.Lock()
	err := l.program.commands.Encode(command)
	l.program.mutex.Unlock()
	if err != nil {
		l.t.Fatalf("%s: %v", command.Do, err)
	}
	answer := next(l, l.events.answers, "the answer to "+command.Do)
	if answer.Error != "" {
		l.t.Fatalf("%s: %s", command.Do, answer.Error)
	}
	return answer
}

// next waits for an event.
func next[T any](l *link, events chan T, what string) T {
	l.t.Helper()
	select {
	case event := <-events:
		return event
	case <-time.After(patience):
		ended := ""
		if len(l.events.ended) > 0 {
			ended = fmt.Sprintf("; the connection has ended with 0x%02x", <-l.events.ended)
		}
		l.t.Fatalf("%s: %s did not come within %v%s", l.name, what, patience, ended)
		panic("not reached")
	}
}

// subscribe subscribes, and fails if the broker grants less.
func (l *link) subscribe(filter string, qos byte) {
	l.t.Helper()
	if answer := l.do(protocol.Command{Do: "subscribe", Filter: filter, QoS: qos}); answer.Codes[0] != int(qos) {
		l.t.Fatalf("SUBACK with 0x%02x for %s at QoS %d", answer.Codes[0], filter, qos)
	}
}

// publish publishes, and fails if the broker does not accept each message.
func (l *link) publish(messages ...protocol.Message) {
	l.t.Helper()
	for _, code := range l.do(protocol.Command{Do: "publish", Messages: messages}).Codes {
		if code != 0 && code != noSubscribers {
			l.t.Fatalf("a publish got 0x%02x", code)
		}
	}
}

// expect waits for messages and fails if others arrive, or these in another order, or one twice.
func (l *link) expect(payloads ...string) []protocol.Message {
	l.t.Helper()
	var messages []protocol.Message
	for _, payload := range payloads {
		message := next(l, l.events.messages, "message "+payload)
		if message.Payload != payload {
			l.t.Fatalf("%s: %q arrived where %q was expected", l.name, message.Payload, payload)
		}
		messages = append(messages, message)
	}
	return messages
}

// disconnect ends the connection with a DISCONNECT.
func (l *link) disconnect() {
	l.t.Helper()
	l.do(protocol.Command{Do: "disconnect"})
}
