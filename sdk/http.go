package sdk

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"

	"countersign.io/countersign/mesh/proxy"
)

// Serve is like s.Serve(l), with mutual TLS and with the intentions as middleware around s.Handler. They see the port
// of l, which must be a plain TCP listener. Serve changes s, so it takes each server once. End it with s.Shutdown.
//
// A caller that may do nothing has its connection reset, and a denied request gets status 403. When a request in
// progress is no longer allowed, its stream or connection is reset, even if it was hijacked.
func (w *Workload) Serve(s *http.Server, l net.Listener) error {
	guard, secured, err := w.Middleware(s, l)
	if err != nil {
		l.Close()
		return err
	}
	if s.Handler == nil {
		s.Handler = http.DefaultServeMux
	}
	s.Handler = guard(s.Handler)
	return s.Serve(secured)
}

// Middleware is [Workload.Serve] in parts, for a program that places the middleware itself, such as in a router or
// inside its access log. Wrap the handlers in guard, and pass secured to s.Serve in place of l. Middleware adds to
// s.ConnContext and s.ConnState, so set those and s.Protocols first.
//
// The guard answers 403 to every request that did not come to s through secured. It judges the path that the client
// sent, so nothing may rewrite a request into another. A handler outside the guard is open to every caller that the
// intentions allow any request on the port, and to no other.
func (w *Workload) Middleware(s *http.Server, l net.Listener) (guard func(http.Handler) http.Handler,
	secured net.Listener, err error) {
	if _, again := s.Handler.(middleware); again || s.TLSConfig != nil {
		return nil, nil, errors.New("sdk: cannot secure an http.Server that is already set up for TLS. Give each " +
			"listener an http.Server of its own, without a TLSConfig")
	}
	if a := l.Addr(); a.Network() != "tcp" {
		return nil, nil, fmt.Errorf("sdk: the listener %s has no port, so intentions cannot be applied to it. Listen "+
			"on TCP", a)
	}
	own := &listener{
		Listener: l, proxy: w.proxy, protocol: proxy.ProtocolHTTP2,
		results: make(chan accepted), closed: make(chan struct{}),
	}
	if s.Protocols != nil && !s.Protocols.HTTP2() || s.Protocols == nil && s.TLSNextProto != nil {
		own.protocol = proxy.ProtocolHTTP1
	}
	connContext, connState := s.ConnContext, s.ConnState
	s.DisableGeneralOptionsHandler = true
	s.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		if connContext != nil {
			ctx = connContext(ctx, c)
		}
		return context.WithValue(ctx, connKey{own}, admitted(c))
	}
	s.ConnState = func(c net.Conn, state http.ConnState) {
		if a := admitted(c); a != nil && state == http.StateHijacked {
			a.Hijacked()
		}
		if connState != nil {
			connState(c, state)
		}
	}
	return func(next http.Handler) http.Handler { return middleware{connKey{own}, next} }, own, nil
}

// admitted returns nil for a connection of any other kind of listener.
func admitted(c net.Conn) (a *proxy.Accepted) {
	if secure, ok := c.(*tls.Conn); ok {
		a, _ = secure.NetConn().(*proxy.Accepted)
	}
	return a
}

type connKey struct{ of *listener }

type middleware struct {
	key  connKey
	next http.Handler
}

func (m middleware) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	conn, _ := r.Context().Value(m.key).(*proxy.Accepted)
	if conn == nil {
		http.Error(w, "countersign: denied: the request did not come through the SDK's listener. The server must "+
			"serve on the listener that Workload.Middleware returns", http.StatusForbidden)
		return
	}
	ctx, cancel := context.WithCancel(context.WithValue(r.Context(), peerKey{}, conn.Peer()))
	defer cancel()
	r = r.WithContext(ctx)
	r.Header = r.Header.Clone()
	s := &http2Stream{w: w, cancel: cancel, conn: conn.Conn}
	var cut func()
	if r.ProtoMajor == 2 {
		cut = s.cut
	}
	end, denial := conn.Begin(r, cut)
	if denial != nil {
		http.Error(w, denial.Text, denial.Status)
		return
	}
	defer func() {
		if r.MultipartForm != nil { // the server does this only for its own copy of the request
			_ = r.MultipartForm.RemoveAll()
		}
	}()
	defer s.end()
	defer end()
	m.next.ServeHTTP(w, r)
}

// http2Stream resets a stream even if its handler ignores the context.
type http2Stream struct {
	cancel func()
	conn   net.Conn

	mu     sync.Mutex
	w      http.ResponseWriter // nil once the handler has returned, after which it must not be used
	wasCut bool
}

func (s *http2Stream) cut() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.w != nil {
		s.wasCut = true
		control, past := http.NewResponseController(s.w), time.Unix(1, 0)
		if errors.Join(control.SetReadDeadline(past), control.SetWriteDeadline(past)) != nil {
			s.conn.Close() // an outer middleware hides the stream behind a ResponseWriter without Unwrap
		}
		s.cancel()
	}
}

func (s *http2Stream) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.w = nil; s.wasCut {
		panic(http.ErrAbortHandler) // an answer that broke off must not look whole
	}
}

// listener hands out admitted connections. The handshakes run side by side, and the proxy limits their number.
type listener struct {
	net.Listener
	proxy             *proxy.Proxy
	protocol          proxy.Protocol
	results           chan accepted
	closed            chan struct{}
	starting, closing sync.Once
}

type accepted struct {
	conn net.Conn
	err  error
}

func (l *listener) run() {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			if !l.hand(accepted{err: err}) { // the server pauses, or closes the listener
				return
			}
			continue
		}
		go func() {
			if c, err := l.proxy.Accept(raw, l.protocol); err == nil && !l.hand(accepted{conn: c}) {
				c.Close()
			}
		}()
	}
}

func (l *listener) hand(a accepted) bool {
	select {
	case l.results <- a:
		return true
	case <-l.closed:
		return false
	}
}

func (l *listener) Accept() (net.Conn, error) {
	l.starting.Do(func() { go l.run() })
	select {
	case a := <-l.results:
		return a.conn, a.err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error {
	l.closing.Do(func() { close(l.closed) })
	return l.Listener.Close()
}
