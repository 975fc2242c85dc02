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

	"countersign.io/countersign/proxy"
)

// Serve is like s.Serve(l), with mutual TLS and with the intentions as middleware around s.Handler. They see the port
// of l, which must be a plain TCP listener. Serve changes s, so it takes each server once. End it with s.Shutdown.
//
// A caller that may do nothing has its connection reset, and a denied request gets status 403. When a request in
// progress is no longer allowed, its stream or connection is reset, even if it was hijacked.
func (w *Workload) Serve(s *http.Server, l net.Listener) error {
	if _, again := s.Handler.(middleware); again || s.TLSConfig != nil {
		l.Close()
		return errors.New("sdk: Serve needs an http.Server of its own, without a TLSConfig")
	}
	if err := needPort(l.Addr()); err != nil {
		l.Close()
		return err
	}
	next, connContext := s.Handler, s.ConnContext
	if next == nil {
		next = http.DefaultServeMux
	}
	s.Handler, s.DisableGeneralOptionsHandler = middleware{next}, true
	s.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		if connContext != nil {
			ctx = connContext(ctx, c)
		}
		return context.WithValue(ctx, connKey{}, c.(*tls.Conn).NetConn())
	}
	protocol := proxy.ProtocolHTTP2
	if s.Protocols != nil && !s.Protocols.HTTP2() || s.Protocols == nil && s.TLSNextProto != nil {
		protocol = proxy.ProtocolHTTP1
	}
	secured := &listener{Listener: l, results: make(chan accepted), closed: make(chan struct{})}
	go secured.run(w.proxy, protocol)
	return s.Serve(secured)
}

func needPort(a net.Addr) error {
	if a.Network() != "tcp" {
		return fmt.Errorf("sdk: intentions are about ports, and %s has none: listen on TCP", a)
	}
	return nil
}

type connKey struct{}

type middleware struct{ next http.Handler }

func (m middleware) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	conn, ok := r.Context().Value(connKey{}).(*proxy.Accepted)
	if !ok {
		http.Error(w, "countersign: denied: the connection did not come through Serve", http.StatusForbidden)
		return
	}
	ctx, cancel := context.WithCancel(context.WithValue(r.Context(), peerKey{}, conn.Peer()))
	defer cancel()
	r = r.WithContext(ctx)
	r.Header = r.Header.Clone()
	s := &http2Stream{w: w, cancel: cancel}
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
		_, _ = control.SetReadDeadline(past), control.SetWriteDeadline(past)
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
	results chan accepted
	closed  chan struct{}
	closing sync.Once
}

type accepted struct {
	conn net.Conn
	err  error
}

func (l *listener) run(p *proxy.Proxy, protocol proxy.Protocol) {
	for {
		raw, err := l.Listener.Accept()
		if err != nil {
			if !l.hand(accepted{err: err}) { // the server pauses, or closes the listener
				return
			}
			continue
		}
		go func() {
			if c, err := p.Accept(raw, protocol); err == nil && !l.hand(accepted{conn: c}) {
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
