package proxy

import (
	"errors"
	"io"
	"regexp"
	"sync"
	"time"
)

// prefaceWait is how long a program may be silent before it is taken to wait for a request.
const prefaceWait = 200 * time.Millisecond

var errNoPreface = errors.New("the application behind the proxy did not send an HTTP/2 connection preface, so it may " +
	"not support HTTP/2")

// requestLine matches what a lenient HTTP/1 server could take for the start of a request. A client can choose a header
// value whose Huffman code is such a line.
var requestLine = regexp.MustCompile(`(?i)HTTP/\d|[\r\n]\s*[A-Z_-]{3,}\s+([/*]|https?:)`)

// prefaceGate holds back what is written to the program until its SETTINGS show that it speaks HTTP/2, because an
// HTTP/1 server could find a request in the payload of a frame.
//
// A server that shares its port, as with cmux, says nothing before it has read a request's header. So a silent program
// gets the control frames and the header of the first allowed request, but no body.
type prefaceGate struct {
	to      io.Writer
	limit   int           // of held
	decided chan struct{} // closed when the program has answered or failed

	mu   sync.Mutex
	held []byte
	open bool
}

func (g *prefaceGate) Write(p []byte) (int, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.open {
		return g.to.Write(p)
	}
	if len(g.held)+len(p) > g.limit {
		return 0, errNoPreface
	}
	g.held = append(g.held, p...)
	return len(p), nil
}

// decide takes the result of reading the program's preface.
func (g *prefaceGate) decide(err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.open = err == nil
	if g.open {
		g.release()
	}
	close(g.decided)
}

// release needs g.mu.
func (g *prefaceGate) release() {
	if len(g.held) > 0 {
		_, _ = g.to.Write(g.held) // a socket keeps its write error, so its next use reports a failure here
	}
	g.held = nil
}

// await returns when the program has answered, or has been silent for prefaceWait.
func (g *prefaceGate) await() error {
	select {
	case <-g.decided:
		return g.result()
	case <-time.After(prefaceWait):
		return nil
	}
}

// prompt follows each request's header in out. A program that is still silent gets it, and must then answer.
func (g *prefaceGate) prompt(out *output) error {
	select {
	case <-g.decided:
		return g.result()
	default:
	}
	if err := out.flush(); err != nil {
		return err
	}
	g.mu.Lock()
	if !requestLine.Match(g.held) {
		g.release()
	}
	g.mu.Unlock()
	<-g.decided
	return g.result()
}

// result needs no lock once decided is closed.
func (g *prefaceGate) result() error {
	if !g.open {
		return errNoPreface
	}
	return nil
}

// readProgramPreface passes the program's first SETTINGS on, and opens the gate.
func (h *http2Relay) readProgramPreface() error {
	timeout := time.AfterFunc(httpIdleTimeout, func() {
		h.conn.programFailed(errNoPreface)
		h.close()
	})
	defer timeout.Stop()
	settings, err := h.program.readPreface()
	defer h.gate.decide(err)
	if err != nil {
		if !h.closing.Load() && !h.oneEnded.Load() {
			h.conn.programFailed(err)
		}
		return errNoPreface
	}
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	h.client.awaitsPreface = false
	return h.client.writer.WriteSettings(settings...)
}
