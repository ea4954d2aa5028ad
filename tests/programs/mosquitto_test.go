package programs

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"
)

// commands runs mosquitto_pub, mosquitto_sub and mosquitto_rr in one case over one transport.
type commands struct {
	*testing.T
	scheme string
	topic  string
}

// TestMosquittoCommands has the cases in the form of command lines. The session of `-i ID -c -x 600` is made with `-E`,
// which ends the command after SUBACK, and continued on another broker.
func TestMosquittoCommands(t *testing.T) {
	t.Parallel()
	cases := []struct {
		name string
		run  func(commands)
	}{
		{"refuse", func(c commands) {
			c.fail("mosquitto_pub", 0, "Bad User Name or Password", "-P", "wrong", "-t", c.topic, "-m", "x")
			c.fail("mosquitto_sub", 0, "All subscription requests were denied.", "-t", "secret", "-C", "1")
		}},
		{"qos0", func(c commands) {
			subscriber := c.subscribe(0, "-t", c.topic, "-F", "message %q %p")
			c.publish("-m", "once", "-q", "0")
			subscriber.expect("0 once")
		}},
		{"qos1", func(c commands) { c.queue("1") }},
		{"qos2", func(c commands) { c.queue("2") }},
		{"retained", func(c commands) {
			c.publish("-m", "kept", "-r")
			c.expect("1 kept", c.run("mosquitto_sub", 0, "", "-t", c.topic, "-C", "1", "-F", "%r %p"))
		}},
		{"will", func(c commands) {
			mourner := c.subscribe(0, "-t", c.topic)
			gone := c.subscribe(1, "-t", c.topic+"/none", "--will-topic", c.topic, "--will-payload", "gone", "--will-qos", "1")
			_ = gone.process.Kill()
			mourner.expect("gone")
		}},
		{"takeover", func(c commands) {
			first := c.subscribe(0, "-t", c.topic, "-i", c.Name())
			c.subscribe(1, "-t", c.topic, "-i", c.Name())
			first.expectLine("Received DISCONNECT (142)")
		}},
		{"shared", func(c commands) {
			group := "$share/group/" + c.topic
			one, two := c.subscribe(0, "-t", group), c.subscribe(1, "-t", group)
			want := numbers(40)
			c.run("mosquitto_pub", 2, strings.Join(want, "\n")+"\n", "-t", c.topic, "-q", "1", "-l")
			var got []string
			for range want {
				select {
				case line := <-one.messages:
					got = append(got, line)
				case line := <-two.messages:
					got = append(got, line)
				case <-time.After(patience):
					c.Fatalf("only %d of %d messages arrived", len(got), len(want))
				}
			}
			slices.Sort(got)
			c.expect(strings.Join(want, "\n"), strings.Join(got, "\n"))
		}},
		{"expiry", func(c commands) {
			c.sleep("1")
			ensureOffline(c.T, brokers, c.Name())
			c.publish("-m", "short", "-D", "publish", "message-expiry-interval", "1")
			c.publish("-m", "long", "-D", "publish", "message-expiry-interval", "600")
			age(func() { c.publish("-m", "later") })
			c.expect("long", c.wake("1", 1))
		}},
		{"alias", func(c commands) {
			c.sleep("1")
			c.publish("-m", "x", "--repeat", "3", "-D", "publish", "topic-alias", "1")
			c.expect("x\nx\nx", c.wake("1", 3))
		}},
		{"flow", func(c commands) {
			c.sleep("2")
			want := strings.Join(numbers(60), "\n")
			c.run("mosquitto_pub", 1, want+"\n", "-t", c.topic, "-q", "2", "-l")
			c.expect(want, c.wake("2", 60, "-D", "connect", "receive-maximum", "2"))
		}},
		{"request", func(c commands) {
			responder := c.subscribe(1, "-t", c.topic, "-F", "message %R")
			answer := make(chan string, 1)
			go func() {
				output, _ := c.execute("mosquitto_rr", 0, "", "-t", c.topic, "-e", c.topic+"/answers", "-m", "question")
				answer <- output
			}()
			responder.expect(c.topic + "/answers")
			c.run("mosquitto_pub", 2, "", "-t", c.topic+"/answers", "-q", "1", "-m", "answer")
			c.expect("answer", <-answer)
		}},
	}
	for _, scheme := range []string{"mqtt", "mqtts"} {
		t.Run(scheme, func(t *testing.T) {
			t.Parallel()
			for _, one := range cases {
				t.Run(one.name, func(t *testing.T) { one.run(commands{t, scheme, "programs/" + t.Name()}) })
			}
		})
	}
}

// numbers returns count numbers as texts that can be sorted.
func numbers(count int) []string {
	var texts []string
	for number := range count {
		texts = append(texts, fmt.Sprintf("%02d", number))
	}
	return texts
}

// command returns a command line that connects to a broker. Later options win over those that it begins with.
func (c commands) command(ctx context.Context, name string, broker int, options ...string) *exec.Cmd {
	user := brokers.Users[0]
	_, port, _ := strings.Cut(brokers.url(broker, c.scheme), "localhost:")
	line := []string{"-V", "5", "-h", "localhost", "-p", port, "-u", user.Username, "-P", user.Password}
	if c.scheme == "mqtts" {
		line = append(line, "--cafile", brokers.authority)
	}
	return exec.CommandContext(ctx, name, append(line, options...)...)
}

// execute runs a command to its end and returns what it printed.
func (c commands) execute(name string, broker int, input string, options ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	command := c.command(ctx, name, broker, options...)
	command.Stdin = strings.NewReader(input)
	output, err := command.CombinedOutput()
	return strings.TrimSpace(string(output)), err
}

// run runs a command that has to succeed and returns what it printed.
func (c commands) run(name string, broker int, input string, options ...string) string {
	c.Helper()
	output, err := c.execute(name, broker, input, options...)
	if err != nil {
		c.Fatalf("%s %v: %v: %s", name, options, err, output)
	}
	return output
}

// publish publishes at QoS 1 to the second broker.
func (c commands) publish(options ...string) {
	c.Helper()
	c.run("mosquitto_pub", 1, "", append([]string{"-t", c.topic, "-q", "1"}, options...)...)
}

// fail runs a command that the broker has to refuse, for a reason that the command prints. mosquitto_sub ends with 0 even
// so.
func (c commands) fail(name string, broker int, reason string, options ...string) {
	c.Helper()
	if output, _ := c.execute(name, broker, "", options...); !strings.Contains(output, reason) {
		c.Errorf("%s %v printed %q instead of %q", name, options, output, reason)
	}
}

func (c commands) expect(want, got string) {
	c.Helper()
	if got != want {
		c.Errorf("%q arrived where %q was expected", got, want)
	}
}

// sleep makes a session with a subscription on the first broker.
func (c commands) sleep(qos string) {
	c.Helper()
	c.run("mosquitto_sub", 0, "", "-t", c.topic, "-q", qos, "-i", c.Name(), "-c", "-x", "600", "-E")
}

// wake continues the session on the third broker and returns the first messages of its queue.
func (c commands) wake(qos string, count int, options ...string) string {
	c.Helper()
	options = append(options, "-t", c.topic, "-q", qos, "-i", c.Name(), "-c", "-x", "600", "-C", fmt.Sprint(count))
	return c.run("mosquitto_sub", 2, "", options...)
}

// queue demands that an offline session keeps its messages, in order.
func (c commands) queue(qos string) {
	c.Helper()
	c.sleep(qos)
	c.run("mosquitto_pub", 1, "one\ntwo\nthree\n", "-t", c.topic, "-q", qos, "-l")
	c.expect("one\ntwo\nthree", c.wake(qos, 3))
}

// subscriber is a mosquitto_sub that runs until the end of the case.
type subscriber struct {
	commands
	process  *os.Process
	messages chan string
	lines    chan string
}

// subscribe starts mosquitto_sub and waits for its SUBACK.
func (c commands) subscribe(broker int, options ...string) *subscriber {
	c.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	options = append([]string{"-d", "-q", "1", "-F", "message %p"}, options...)
	command := c.command(ctx, "mosquitto_sub", broker, options...)
	// It does not write its log to a pipe line by line by itself.
	command = exec.CommandContext(ctx, "stdbuf", append([]string{"-oL"}, command.Args...)...)
	output, err := command.StdoutPipe()
	if err != nil {
		c.Fatal(err)
	}
	if err := command.Start(); err != nil {
		c.Fatal(err)
	}
	s := &subscriber{c, command.Process, make(chan string, 100), make(chan string, 1000)}
	read := make(chan struct{})
	go func() {
		defer close(read)
		for scanner := bufio.NewScanner(output); scanner.Scan(); {
			if message, found := strings.CutPrefix(scanner.Text(), "message "); found {
				s.messages <- message
			} else {
				s.lines <- scanner.Text()
			}
		}
	}()
	c.Cleanup(func() {
		cancel()
		<-read
		_ = command.Wait()
	})
	s.expectLine("Subscribed (mid: 1): 1")
	return s
}

// expect waits for the next message.
func (s *subscriber) expect(payload string) {
	s.Helper()
	select {
	case message := <-s.messages:
		s.commands.expect(payload, message)
	case <-time.After(patience):
		s.Fatalf("message %s did not come within %v", payload, patience)
	}
}

// expectLine waits for a line of the log.
func (s *subscriber) expectLine(want string) {
	s.Helper()
	for deadline := time.After(patience); ; {
		select {
		case line := <-s.lines:
			if line == want {
				return
			}
		case <-deadline:
			s.Fatalf("mosquitto_sub did not print %q within %v", want, patience)
		}
	}
}
