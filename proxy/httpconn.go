package proxy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
)

const (
	httpIdleTimeout = 10 * time.Minute // without a request
	maxStreams      = 250
	streamWindow    = 256 << 10 // of an answer that waits for a slow client
	maxAnswerHead   = 1 << 20
	// A client may reset this many HTTP/2 streams before their answer. Each makes the program work for nothing.
	resetBurst, resetsPerSecond = 1000, 100
)

type httpConnKey struct{}

// newHTTPServer returns the server of all parsed connections. It sees them as plain, and tells HTTP/2 by its preface:
// a client behind an outbound proxy cannot use ALPN.
func (p *Proxy) newHTTPServer() *http.Server {
	var protocols http.Protocols
	protocols.SetHTTP1(true)
	protocols.SetUnencryptedHTTP2(true)
	return &http.Server{
		Protocols: &protocols, HTTP2: &http.HTTP2Config{MaxConcurrentStreams: maxStreams, MaxReadFrameSize: 64 << 10},
		ReadHeaderTimeout: p.cfg.Limits.HeaderTimeout, MaxHeaderBytes: p.cfg.Limits.HeaderBytes,
		IdleTimeout: httpIdleTimeout, DisableGeneralOptionsHandler: true,
		ErrorLog: log.New(io.Discard, "", 0), // its lines quote clients, and have no limit
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.Context().Value(httpConnKey{}).(*httpConn).serve(w, r)
		}),
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return context.WithValue(ctx, httpConnKey{}, c)
		},
		ConnState: func(c net.Conn, s http.ConnState) {
			if s == http.StateIdle {
				c.(*httpConn).handling.Store(false)
			}
		},
	}
}

// httpConn is a parsed connection as package http sees it. Its connections to the program serve no other client.
type httpConn struct {
	*secure
	conn   *conn
	xfcc   []string
	http1  http1Transport
	http2  func() *http.Transport
	resets *rate.Limiter

	// Package http does not report what it refuses by itself. These flags let the proxy record it.
	handling atomic.Bool // the current request has reached the handler
	isHTTP2  atomic.Bool
	answered atomic.Bool // anything was written
	tried    atomic.Bool // the client has sent something, or has let the time for that pass

	moved     atomic.Bool
	closeOnce sync.Once
}

func (c *conn) serveHTTP(client *secure) {
	h := &httpConn{secure: client, conn: c, resets: rate.NewLimiter(resetsPerSecond, resetBurst)}
	h.http1.conn, h.http2 = c, sync.OnceValue(c.newHTTP2Transport)
	if c.route.xfcc {
		// The format is Envoy's. A SPIFFE ID has no character that would need quotes.
		h.xfcc = []string{fmt.Sprintf("By=%s;Hash=%x;URI=%s", c.own, c.peer.Load().hash, c.service.Peer)}
	}
	l := &oneConn{conn: h}
	if _ = c.p.http.Serve(l); !l.taken {
		c.finish(false) // the proxy is draining
	}
}

// serveHTTPLater starts the time for a request's head with its first byte. A pool may open a connection long before
// it needs one, and where the protocol is known, silence does not mean that the client waits for a greeting.
func (c *conn) serveHTTPLater(client *secure) {
	if c.client.speaksWithin(httpIdleTimeout) {
		c.serveHTTP(client)
		return
	}
	_ = client.CloseWrite()
	c.finish(true)
}

// oneConn hands one connection to an http.Server, which goes on serving it after Serve has returned.
type oneConn struct {
	conn  net.Conn
	taken bool
}

func (l *oneConn) Accept() (net.Conn, error) {
	if l.taken {
		return nil, io.EOF
	}
	l.taken = true
	return l.conn, nil
}

func (l *oneConn) Close() error   { return nil }
func (l *oneConn) Addr() net.Addr { return l.conn.LocalAddr() }

func (h *httpConn) Read(p []byte) (int, error) {
	n, err := h.secure.Read(p)
	switch {
	case err == nil, errors.Is(err, os.ErrDeadlineExceeded):
		h.tried.Store(true)
		h.moved.Store(true)
	case err == io.EOF, err == errTruncated: // HTTP itself shows whether a request is complete
		h.conn.halfClosed(&h.moved)
		h.http1.clientEnded()
	default:
		h.conn.abort()
	}
	return n, err
}

func (h *httpConn) Write(p []byte) (int, error) {
	if !h.handling.Load() && !h.isHTTP2.Load() {
		if bytes.HasPrefix(p, []byte("HTTP/1.")) {
			h.recordNotHTTP()
		} else {
			h.isHTTP2.Store(true)
		}
	}
	h.answered.Store(true)
	h.moved.Store(true)
	return h.secure.Write(p)
}

// Close does not wait, because the server calls it under a lock of its own during a drain.
func (h *httpConn) Close() error {
	h.closeOnce.Do(func() { go h.finish() })
	return nil
}

func (h *httpConn) finish() {
	if h.tried.Load() && !h.answered.Load() && !h.handling.Load() {
		h.recordNotHTTP()
		h.conn.finish(false)
		return
	}
	h.conn.halfClosed(&h.moved) // close_notify may wait behind an answer that the client has not read yet
	_ = h.CloseWrite()
	h.awaitSent()
	h.conn.finish(true)
}

func (h *httpConn) recordNotHTTP() {
	c := h.conn
	s, now := c.p.state.Load(), c.p.cfg.Now()
	d := c.decide(s, &intention.Request{}, now)
	if d.Verdict != intention.Denied {
		d = refusal(reasonMalformed)
	}
	c.record(identity.TrafficRequest, nil, d, c.shadow(s, &intention.Request{}, now))
	c.logDenial("refused a request", d)
}

func (c *conn) newHTTP2Transport() *http.Transport {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	return &http.Transport{
		Protocols: &protocols, DisableCompression: true, MaxResponseHeaderBytes: maxAnswerHead,
		MaxConnsPerHost: 1, // a connection whose streams are all in use does not count
		HTTP2:           &http.HTTP2Config{MaxReceiveBufferPerStream: streamWindow, MaxReadFrameSize: 64 << 10},
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			s, err := c.dialProgram()
			if err != nil {
				return nil, err
			}
			return programConn{s, c}, nil
		},
	}
}

// programConn is a connection to the program that may end before the client's.
type programConn struct {
	*socket
	conn *conn
}

func (p programConn) Close() error {
	if !p.conn.forget(p.socket) {
		return nil
	}
	return p.socket.Close()
}

// ReadFrom makes a bufio.Writer pass on each piece of a body as it comes.
func (p programConn) ReadFrom(r io.Reader) (int64, error) {
	b := p.all.bodies.Get()
	defer p.all.bodies.Put(b)
	return io.CopyBuffer(p.socket, r, b)
}
