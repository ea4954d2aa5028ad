package wire

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"io"
	"net"
	"os"
	"strings"

	"github.com/gorilla/websocket"
)

// proxyHeader is a header of the PROXY protocol, version 2, for TCP from 192.0.2.1:50000 to 192.0.2.2:1883.
const proxyHeader = "\r\n\r\n\x00\r\nQUIT\n" + "\x21\x11\x00\x0c" + "\xc0\x00\x02\x01\xc0\x00\x02\x02" + "\xc3\x50\x07\x5b"

// Conn is a connection to a broker.
type Conn struct {
	// Packets has what the broker has sent. It is closed when the connection has ended.
	Packets chan Packet
	// Err says why it has ended. Read it only after Packets was closed.
	Err     error
	stream  io.ReadWriteCloser
	version byte
}

// Dial connects to a URL with the scheme mqtt, mqtts, ws, wss, or proxy for TCP with a PROXY header. The authority is a
// file with the certificate to trust, and the version is 5, or 4 for MQTT 3.1.1.
func Dial(url, authority string, version byte) (*Conn, error) {
	certificate, err := os.ReadFile(authority)
	if err != nil {
		return nil, err
	}
	trust := &tls.Config{RootCAs: x509.NewCertPool()}
	trust.RootCAs.AppendCertsFromPEM(certificate)
	stream, err := open(url, trust)
	if err != nil {
		return nil, err
	}
	c := &Conn{Packets: make(chan Packet, 1000), stream: stream, version: version}
	go func() {
		c.Err = c.read()
		close(c.Packets)
	}()
	return c, nil
}

func open(url string, trust *tls.Config) (io.ReadWriteCloser, error) {
	scheme, address, _ := strings.Cut(url, "://")
	switch scheme {
	case "mqtts":
		return tls.Dial("tcp", address, trust)
	case "ws", "wss":
		dialer := websocket.Dialer{TLSClientConfig: trust, Subprotocols: []string{"mqtt"}}
		socket, _, err := dialer.Dial(url, nil)
		return frames{socket, websocket.JoinMessages(socket, "")}, err
	}
	socket, err := net.Dial("tcp", address)
	if err == nil && scheme == "proxy" {
		// As in Send, the reader reports a broken connection.
		_, _ = io.WriteString(socket, proxyHeader)
	}
	return socket, err
}

// frames is a WebSocket as a stream of bytes.
type frames struct {
	*websocket.Conn
	io.Reader
}

func (f frames) Write(b []byte) (int, error) {
	return len(b), f.WriteMessage(websocket.BinaryMessage, b)
}

func (c *Conn) read() error {
	for stream := bufio.NewReader(c.stream); ; {
		first, err := stream.ReadByte()
		if err != nil {
			return err
		}
		length, err := binary.ReadUvarint(stream)
		if err != nil {
			return err
		}
		body := make([]byte, length)
		if _, err := io.ReadFull(stream, body); err != nil {
			return err
		}
		packet, err := decode(first, body, c.version)
		if err != nil {
			return err
		}
		c.Packets <- packet
	}
}

// Send sends a packet. A broken connection shows in Packets, after all that the broker had to say.
func (c *Conn) Send(p Packet) {
	_, _ = c.stream.Write(p.encode(c.version))
}

// Close closes the socket without a DISCONNECT.
func (c *Conn) Close() {
	_ = c.stream.Close()
}
