package programs

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"

	"covey/tests/programs/protocol"
)

func TestPage(t *testing.T) {
	t.Parallel()
	all(t, open(t).program, transport{"ws", 5}, transport{"wss", 5}, transport{"wss", 4})
}

// page is mqttjs/page.html in a browser.
type page struct {
	*program
	mutex sync.Mutex
	shown []string
}

// open opens the page for the time of the test.
func open(t *testing.T) *page {
	t.Helper()
	commands, input := io.Pipe()
	output, events := io.Pipe()
	p := &page{program: newProgram(input)}
	go p.read(output)
	handler := http.NewServeMux()
	handler.Handle("/", http.FileServer(http.Dir("mqttjs")))
	handler.HandleFunc("/mqtt.js", func(w http.ResponseWriter, r *http.Request) {
		http.ServeFile(w, r, filepath.Join(os.Getenv("NODE_PATH"), "mqtt/dist/mqtt.min.js"))
	})
	handler.HandleFunc("/commands", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")
		for decoder := json.NewDecoder(commands); ; {
			var command json.RawMessage
			if decoder.Decode(&command) != nil {
				return
			}
			fmt.Fprintf(w, "data: %s\n\n", command)
			w.(http.Flusher).Flush()
		}
	})
	handler.HandleFunc("/events", func(_ http.ResponseWriter, r *http.Request) {
		var event struct {
			protocol.Event
			Shown []string
		}
		if err := json.NewDecoder(r.Body).Decode(&event); err != nil {
			t.Errorf("an event of the page: %v", err)
			return
		}
		p.mutex.Lock()
		p.shown = event.Shown
		p.mutex.Unlock()
		_ = json.NewEncoder(events).Encode(event.Event)
	})
	server := httptest.NewServer(handler)
	browser := exec.Command("chromium", "--headless", "--no-sandbox", "--disable-gpu", "--ignore-certificate-errors",
		"--user-data-dir="+t.TempDir(), server.URL+"/page.html")
	browser.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := browser.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = syscall.Kill(-browser.Process.Pid, syscall.SIGKILL)
		_ = browser.Wait()
		input.Close()
		server.Close()
		events.Close()
	})
	return p
}

// TestPageAndADeadBroker kills the broker of a page while messages are on their way to it. The broker stays dead.
func TestPageAndADeadBroker(t *testing.T) {
	own, p := ownCluster(t), open(t)
	r := run{t, own, p.program, "wss", 5, "programs/page", "page"}
	login := r.sleeper()
	login.Others = []string{own.url(1, "wss"), own.url(2, "wss")}
	// The page takes the messages more slowly than they are published.
	login.ReceiveMaximum = 2
	reader := r.connect("reader", 0, login)
	reader.subscribe(r.topic, 2)
	publisher := newClient(t, own, 5, "publisher").connect(1)
	want := numbers(100)
	for number, payload := range want {
		if number == 50 {
			reader.expect(want[0])
			own.kill(t, 0)
			publisher.settle()
		}
		// Only messages that are published at QoS 2 arrive once.
		publisher.request(message(r.topic, payload, 2))
	}
	publisher.settle()
	next(reader, reader.events.ended, "the end of the first connection")
	reader.expect(want[1:]...)
	publisher.publish(message(r.topic, marker, 2))
	reader.expect(marker)
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if !slices.Equal(p.shown, append(want, marker)) {
		t.Errorf("the page shows %v", p.shown)
	}
}
