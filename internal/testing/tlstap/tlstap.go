// Package tlstap is a TCP relay for tests of TLS 1.3 handshakes. It delivers each ClientHello in several segments, and
// reads from the unencrypted ServerHello what the two ends have agreed on.
package tlstap

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"
)

const (
	recordHeader    = 5
	handshakeRecord = 22
	// segmentBytes makes the first segment end inside the server name of a Go client.
	segmentBytes = 110
	// segmentGap lets the receiver read each segment by itself. No result depends on its length.
	segmentGap = 2 * time.Millisecond
)

// Handshake is what a client and a server have agreed on.
type Handshake struct {
	Group   tls.CurveID
	Resumed bool
	Retried bool // the server asked for another key share, which costs a round trip
}

// Tap is a running relay.
type Tap struct {
	Address string
	last    atomic.Value
}

// Start relays connections to target until the test ends.
func Start(t *testing.T, target string) *Tap {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	tap := &Tap{Address: l.Addr().String()}
	go func() {
		for client, err := l.Accept(); err == nil; client, err = l.Accept() {
			go tap.relay(client, target)
		}
	}()
	return tap
}

// Last returns the latest handshake. It is recorded before the client can finish that handshake.
func (tap *Tap) Last() Handshake {
	h, _ := tap.last.Load().(Handshake)
	return h
}

func (tap *Tap) relay(client net.Conn, target string) {
	defer client.Close()
	hello, err := readRecord(client)
	if err != nil {
		return
	}
	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer server.Close()
	for segment := range slices.Chunk(hello, segmentBytes) {
		if _, err := server.Write(segment); err != nil {
			return
		}
		time.Sleep(segmentGap)
	}
	go func() {
		_, _ = io.Copy(server, client)
		server.Close()
	}()
	var h Handshake
	for {
		record, err := readRecord(server)
		if err != nil {
			return
		}
		if record[0] == handshakeRecord {
			h.readServerHello(record[recordHeader:])
			tap.last.Store(h)
		}
		if _, err := client.Write(record); err != nil {
			return
		}
	}
}

func readRecord(r io.Reader) ([]byte, error) {
	header := make([]byte, recordHeader)
	if _, err := io.ReadFull(r, header); err != nil {
		return nil, err
	}
	body := make([]byte, binary.BigEndian.Uint16(header[3:]))
	_, err := io.ReadFull(r, body)
	return append(header, body...), err
}

// readServerHello expects a well-formed ServerHello or HelloRetryRequest (RFC 8446, section 4.1.3).
func (h *Handshake) readServerHello(message []byte) {
	const preSharedKey, keyShare = 41, 51
	b, number := bytes.NewBuffer(message), binary.BigEndian.Uint16
	b.Next(1 + 3 + 2) // the type, the length and the version
	if random := [32]byte(b.Next(32)); random == sha256.Sum256([]byte("HelloRetryRequest")) {
		h.Retried = true
	}
	b.Next(int(b.Next(1)[0])) // the session ID
	b.Next(2 + 1 + 2)         // the cipher suite, the compression method and the length of the extensions
	for b.Len() > 0 {
		extension := number(b.Next(2))
		data := b.Next(int(number(b.Next(2))))
		switch extension {
		case preSharedKey:
			h.Resumed = true
		case keyShare:
			h.Group = tls.CurveID(number(data))
		}
	}
}
