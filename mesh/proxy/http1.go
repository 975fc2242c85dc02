package proxy

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/mesh/intention"
)

const noResponse = "countersign: the program behind the proxy does not answer"

var (
	errHangUp = errors.New("the proxy closes the connection")
	errHTTP2  = errors.New("the client speaks HTTP/2")
)

// http1Relay joins a client's connection to one connection to the program, which it dials for the first allowed
// request. One goroutine relays requests and another responses, so an upload goes on after an early response.
//
// A request waits for the previous response only where mayPipeline says so, or if the proxy itself answers it.
type http1Relay struct {
	tunnel
	client *secure
	xfcc   string

	// These belong to the request goroutine. It sets the last two before it starts the response goroutine.
	requests      *input
	toProgram     output
	program       *socket
	responsesDone chan struct{}

	meter  headMeter   // the request goroutine's, but guarded by mu while that is waiting
	hungUp atomic.Bool // the request goroutine has closed the program's socket

	mu      sync.Mutex
	open    []*http1Exchange // the oldest first; only the newest can have an open request
	waiting bool             // the request goroutine waits for the first byte of a request, or of an expected body
	closing bool             // no further request is read
}

type http1Exchange struct {
	exchange
	parsed   *http.Request
	answered atomic.Bool   // the final response has begun
	upgraded atomic.Bool   // to a WebSocket
	done     chan struct{} // closed when the response is complete or the upgrade is accepted

	// Guarded by the relay's mu.
	requestOpen, responseOpen bool
	expecting                 bool // the client waits for 100 Continue, and has sent none of its body
}

// serveHTTP serves a parsed connection. It tells HTTP/2 by its preface, because a client behind an outbound proxy
// cannot use ALPN.
func (c *conn) serveHTTP(client *secure) {
	h := &http1Relay{tunnel: tunnel{conn: c}, client: client, xfcc: c.xfcc(), meter: headMeter{conn: c}}
	h.toProgram.buffers = &c.p.sockets.buffers
	h.requests = newInput(&h.tunnel, client, c.client, h.toProgram.flush)
	// A drain lets a new connection have its first request, because clients do not repeat one that fails there.
	err := h.serveRequest(true)
	if err == nil {
		stop := context.AfterFunc(c.p.draining, h.closeWhenIdle)
		for err == nil {
			err = h.serveRequest(false)
		}
		stop()
	}
	switch {
	case errors.Is(err, errHTTP2):
		serveHTTP2(&h.tunnel, client, h.requests)
	case errors.Is(err, errHangUp), errors.Is(err, io.EOF) && h.program == nil:
		h.hangUp()
	case h.program == nil:
		c.finish(false)
	default:
		h.endRelay(h.program, client, err)
	}
}

func (h *http1Relay) serveRequest(first bool) error {
	earlier, err := h.awaitRequest(first)
	if err != nil {
		return err
	}
	return h.relayRequest(first, earlier)
}

// update changes the shared state. It retires complete exchanges, and wakes the request goroutine to close.
func (h *http1Relay) update(change func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	change()
	for len(h.open) > 0 && !h.open[0].requestOpen && !h.open[0].responseOpen {
		h.open[0].end()
		h.open = slices.Delete(h.open, 0, 1)
	}
	if h.waiting && len(h.open) == 0 {
		if h.meter.release(); h.closing {
			_ = h.client.SetReadDeadline(time.Unix(1, 0))
		}
	}
}

func (h *http1Relay) closeWhenIdle() { h.update(func() { h.closing = true }) }

// isClosing also looks at the drain itself, because each connection is told of it on a goroutine of its own.
func (h *http1Relay) isClosing() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.closing || h.conn.p.draining.Err() != nil
}

// awaitRequest returns when a request has begun and may be read, and the exchange behind which it is pipelined, if
// any. If the connection becomes a WebSocket instead, it relays the client's direction to its end.
func (h *http1Relay) awaitRequest(first bool) (earlier *http1Exchange, _ error) {
	if h.program == nil {
		_ = h.client.SetReadDeadline(time.Now().Add(httpIdleTimeout))
		defer func() { _ = h.client.SetReadDeadline(time.Time{}) }()
	}
	for {
		var previous *http1Exchange
		h.update(func() { h.waiting = true })
		err := h.requests.fill()
		h.update(func() { h.waiting, previous = false, h.newest() })
		if previous != nil && err == nil {
			if previous.parsed.Header["Upgrade"] == nil && !h.requests.skipBlankLines() {
				continue // keep reading, to notice the client's end
			}
			if h.mayPipeline(previous) {
				return previous, nil
			}
			h.awaitTurn(previous)
		}
		switch {
		case previous != nil && previous.upgraded.Load():
			return nil, h.requests.relay(&h.toProgram, unlimited)
		case errors.Is(err, errTruncated): // HTTP itself shows that the last request was complete
			return nil, io.EOF
		case errors.Is(err, os.ErrDeadlineExceeded), err == nil && !first && h.isClosing():
			return nil, errHangUp
		case err != nil, h.requests.skipBlankLines():
			return nil, err
		}
	}
}

// relayRequest reads and decides one request, and then forwards or refuses it.
func (h *http1Relay) relayRequest(first bool, earlier *http1Exchange) error {
	c, limits := h.conn, &h.conn.p.cfg.Limits
	if earlier == nil {
		h.meter.release()
	}
	h.requests.limitTime(limits.HeaderTimeout)
	r, text, err := h.requests.readRequest(limits.HeaderBytes, &h.meter)
	h.requests.limitTime(0)
	if first && text == prefaceHead {
		return errHTTP2
	} else if err != nil {
		if !h.awaitTurn(earlier) {
			return errHangUp
		}
		return h.refuseUnreadable(err)
	}
	expects := r.ContentLength != 0 && r.Header["Expect"] != nil
	x := &http1Exchange{
		exchange: exchange{conn: c, request: intention.Normalize(r, h.xfcc)},
		parsed:   r, done: make(chan struct{}), requestOpen: true, responseOpen: true,
		expecting: expects,
	}
	// The body of a request that is not forwarded stays unread, so nothing can follow it.
	last := r.ContentLength != 0 || r.Close || r.ProtoMinor == 0 || x.request.Refusal() != ""
	if d := x.admit(); d.Verdict != intention.Allowed {
		c.logDenial("refused a request", d)
		if !h.awaitTurn(earlier) {
			return errHangUp
		}
		return h.respond(r, statusOf(d), deniedPrefix+d.Reason, last || h.isClosing())
	}
	if h.program == nil {
		if h.program, err = c.dialProgram(); err != nil {
			x.end()
			x.countNoResponse()
			c.programFailed(err)
			// A client's pool would keep this connection, while a new one may reach a healthy instance.
			return h.respond(r, http.StatusBadGateway, noResponse, true)
		}
		h.toProgram.to = h.program
	}
	// A program that expects no body with this method might read it as the next request.
	forceClose := r.ContentLength != 0 && r.Method != "POST" && r.Method != "PUT" && r.Method != "PATCH"
	var late bool // the earlier response may have told the client that this request is not served
	h.update(func() {
		if late = earlier != nil && h.closing; !late {
			h.open, h.closing = append(h.open, x), h.closing || forceClose
		}
	})
	if late {
		x.end()
		h.awaitTurn(earlier)
		return errHangUp
	}
	if h.responsesDone == nil {
		h.responsesDone = make(chan struct{})
		go h.relayResponses()
	}
	h.toProgram.add(forwardedHead(r, text, x.request.RawPath(), forceClose))
	if expects && !h.awaitBody(x) {
		return errHangUp
	}
	err = h.requests.relayRequestBody(&h.toProgram, r, limits.HeaderBytes, &h.meter)
	if failed := h.toProgram.flush(); failed != nil {
		return failed
	} else if err != nil && h.requests.malformed() {
		h.dropProgram((*socket).reset) // it must not take the body for complete
		if x.answered.Load() || earlier != nil {
			// A response may have broken off, so none can follow.
			c.cut(refusal(reasonMalformed))
			return errHangUp
		}
		return h.refuseUnreadable(err)
	}
	h.update(func() { x.requestOpen = false })
	return err
}

// awaitBody waits for the body of a request with Expect. It returns false, once the response is complete, if the
// program has refused the request first. Servers differ in whether they then read what follows as a body or a request.
func (h *http1Relay) awaitBody(x *http1Exchange) (wanted bool) {
	h.update(func() { h.waiting = true })
	_ = h.requests.fill() // the next read reports a failure
	h.update(func() { h.waiting, x.expecting, wanted = false, false, x.requestOpen })
	if !wanted {
		h.conn.halfClosed(&h.moved)
		<-x.done
	}
	return wanted
}

// malformed reports whether a parser has failed because of what it read, and not because of the connection.
func (in *input) malformed() bool { return in.err == nil || errors.Is(in.err, errHeadTooLarge) }

func (h *http1Relay) refuseUnreadable(err error) error {
	if errors.Is(err, net.ErrClosed) {
		return err // the proxy itself has ended the connection
	}
	h.conn.recordNotHTTP()
	status := http.StatusBadRequest
	switch {
	case errors.Is(err, errHeadTooLarge):
		status = http.StatusRequestHeaderFieldsTooLarge
	case errors.Is(err, errCoding):
		status = http.StatusNotImplemented
	case !errors.Is(err, io.EOF) && !h.requests.malformed():
		return err
	}
	return h.respond(nil, status, deniedPrefix+reasonMalformed, true)
}

// respond answers in the program's place. It returns nil if the connection can take another request.
func (h *http1Relay) respond(to *http.Request, status int, text string, last bool) error {
	h.conn.countOwnResponse(status)
	var message bytes.Buffer
	_ = (&http.Response{
		ProtoMajor: 1, ProtoMinor: 1, StatusCode: status, Request: to, Close: last,
		Header:        http.Header{"Content-Type": {"text/plain; charset=utf-8"}},
		ContentLength: int64(len(text) + 1), Body: io.NopCloser(strings.NewReader(text + "\n")),
	}).Write(&message)
	if _, err := h.client.Write(message.Bytes()); err != nil || last {
		return errHangUp
	}
	return nil
}

// dropProgram ends the connection to the program, and waits for the response goroutine.
func (h *http1Relay) dropProgram(end func(*socket)) {
	h.conn.halfClosed(&h.moved) // bounds the wait for a client that does not read
	if h.program != nil {
		if h.hungUp.Store(true); h.conn.forget(h.program) {
			end(h.program)
		}
		<-h.responsesDone
	}
}

// hangUp closes both connections cleanly. It lingers, because closing a socket with unread input sends a reset, which
// can overtake the last response (RFC 9112, section 9.6).
func (h *http1Relay) hangUp() {
	h.dropProgram(func(s *socket) { s.Close() })
	_ = h.client.CloseWrite()
	h.client.flush()
	if !errors.Is(h.requests.err, io.EOF) && h.conn.p.draining.Err() == nil {
		_ = h.client.SetReadDeadline(time.Now().Add(lastWords))
		_, _ = io.Copy(io.Discard, h.client.socket)
	}
	h.conn.finish(!h.failed.Load())
}

// relayResponses is the response goroutine.
func (h *http1Relay) relayResponses() {
	defer close(h.responsesDone)
	out := &output{to: h.client, buffers: &h.conn.p.sockets.buffers}
	in := newInput(&h.tunnel, h.program, h.program, out.flush)
	var err error
	for err == nil {
		var x *http1Exchange
		err = in.awaitMessage()
		h.update(func() {
			if len(h.open) > 0 && h.open[0].responseOpen {
				x = h.open[0]
			}
		})
		if x == nil {
			err = cmp.Or(err, errHangUp)
			break
		}
		err = cmp.Or(h.relayResponse(x, in, out), out.flush())
		if x.upgraded.Load() { // a WebSocket stays under review for as long as either direction is open
			break
		}
		more := err == nil && in.skipBlankLines()
		h.update(func() {
			// A response that nobody asked for is never passed on: the program may have taken a body for a request.
			if more && h.newest() == x {
				err = errHangUp
			}
			x.responseOpen, h.closing = false, h.closing || err != nil
		})
		close(x.done)
	}
	h.update(func() {
		h.closing = true
		for _, x := range h.open {
			x.responseOpen = x.upgraded.Load()
		}
	})
	if errors.Is(err, errHangUp) {
		if err = io.EOF; h.conn.forget(h.program) {
			h.program.reset()
		}
	}
	if !h.hungUp.Load() || !errors.Is(err, net.ErrClosed) {
		h.endRelay(h.client, h.program, err)
	}
}

// relayResponse relays the interim responses and the final one.
func (h *http1Relay) relayResponse(x *http1Exchange, in *input, out *output) error {
	for {
		r, text, err := in.readResponse(x.parsed)
		if err != nil && !in.malformed() {
			if !h.oneEnded.Load() && out.err == nil { // otherwise the client gave up first
				x.countNoResponse()
				h.conn.programFailed(err)
			}
			return err
		}
		upgrade := err == nil && r.StatusCode == http.StatusSwitchingProtocols
		if err != nil || r.StatusCode < 100 || upgrade &&
			(x.parsed.Header["Upgrade"] == nil || !strings.EqualFold(r.Header.Get("Upgrade"), "websocket")) {
			x.answered.Store(true)
			x.countNoResponse()
			h.conn.programFailed(err)
			return cmp.Or(out.flush(), h.respond(x.parsed, http.StatusBadGateway, noResponse, true))
		}
		h.update(func() {
			if x.expecting = x.expecting && r.StatusCode != http.StatusContinue; x.expecting && r.StatusCode >= 300 {
				x.requestOpen, h.closing = false, true // see awaitBody
			}
		})
		if r.StatusCode >= 200 && !r.Close && h.endsWithThisResponse() {
			text = text.withClose()
		}
		out.add([]byte(text))
		if r.StatusCode < 200 && !upgrade {
			continue
		}
		x.answered.Store(true)
		x.countResponse(r.StatusCode)
		if !upgrade {
			return in.relayResponseBody(out, r)
		}
		x.upgraded.Store(true)
		close(x.done)
		return in.relay(out, unlimited)
	}
}
