// Package health serves the /live, /ready and /metrics endpoints of members and agents.
package health

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"
)

// Serve answers /live, /ready and /metrics on an open listener until ctx ends. ready returns nil, or why the process is
// not ready. A ready response also lists the lines that notes return. If metrics is nil, /metrics is not served.
// ready and notes MUST NOT wait for anything outside the process: /live fails if they hang.
func Serve(ctx context.Context, l net.Listener, ready func() error, metrics http.Handler,
	notes ...func() []string) error {
	return ServeHandler(ctx, l, Handler(ready, metrics, notes...))
}

// Handler returns what Serve serves.
func Handler(ready func() error, metrics http.Handler, notes ...func() []string) http.Handler {
	mux := http.NewServeMux()
	if metrics != nil {
		mux.Handle("GET /metrics", metrics)
	}
	mux.Handle("GET /live", &liveness{probe: func() { statusOf(ready, notes) }})
	mux.HandleFunc("GET /ready", func(w http.ResponseWriter, _ *http.Request) {
		if err := ready(); err != nil {
			http.Error(w, notReady(err), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ready")
		for _, f := range notes {
			for _, s := range f() {
				fmt.Fprintln(w, "degraded: "+strings.ReplaceAll(s, "\n", "; "))
			}
		}
	})
	return mux
}

// ServeHandler serves h with the limits of a health port until ctx ends.
func ServeHandler(ctx context.Context, l net.Listener, h http.Handler) error {
	s := &http.Server{
		DisableGeneralOptionsHandler: true, // h sees every request

		Handler: h, ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 5 * time.Second, WriteTimeout: 5 * time.Second,
		IdleTimeout: 30 * time.Second, MaxHeaderBytes: 8 << 10,
	}
	stop := context.AfterFunc(ctx, func() { s.Close() })
	defer stop()
	if err := s.Serve(&evictingListener{Listener: l}); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serving the health endpoint: %w", err)
	}
	return nil
}

// maxHealthConns is how many connections may ask for health at once.
const maxHealthConns = 64

// evictingListener closes, when there are too many connections, the oldest of the address that has the most. Anybody
// can connect, and must neither exhaust the file descriptors nor lock out or break off the kubelet's probes.
type evictingListener struct {
	net.Listener
	mu   sync.Mutex
	open []*healthConn // the oldest first
}

type healthConn struct {
	net.Conn
	of   *evictingListener
	host string // the client's
}

// Accept closes a connection if necessary, instead of waiting for a free slot.
func (n *evictingListener) Accept() (net.Conn, error) {
	c, err := n.Listener.Accept()
	if err != nil {
		return nil, err
	}
	h := &healthConn{Conn: c, of: n}
	h.host, _, _ = net.SplitHostPort(c.RemoteAddr().String())
	n.mu.Lock()
	n.open = append(n.open, h)
	var old *healthConn
	if len(n.open) > maxHealthConns {
		count := map[string]int{}
		for _, o := range n.open {
			count[o.host]++
		}
		old = slices.MaxFunc(n.open, func(a, b *healthConn) int { return count[a.host] - count[b.host] })
	}
	n.mu.Unlock()
	if old != nil {
		old.Close()
	}
	return h, nil
}

// Close may be called more than once.
func (h *healthConn) Close() error {
	h.of.mu.Lock()
	h.of.open = slices.DeleteFunc(h.of.open, func(o *healthConn) bool { return o == h })
	h.of.mu.Unlock()
	return h.Conn.Close()
}
