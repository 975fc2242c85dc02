// Package probe carries out the kubelet's probes and HTTP hooks from inside a pod, because the kubelet has no SVID and
// could not pass the proxy. Each goes to the pod's own address, as the kubelet's would.
//
// Anybody on the network can call the handler. It takes only the choice of a listed probe from a request, and reveals
// only that probe's verdict.
package probe

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/mesh"
)

// reuse is how long after its start a run answers further requests. It is below the kubelet's shortest period, one
// second, so the kubelet alone does not see a result twice.
const reuse = 500 * time.Millisecond

// maxCallers is how many addresses get runs of their own. The kubelet has one.
const maxCallers = 4

// DialFrom connects to the program so that it sees the caller's address, or the pod's own for the zero address.
type DialFrom func(ctx context.Context, caller netip.Addr, program netip.AddrPort) (net.Conn, error)

type dialer func(context.Context, netip.AddrPort) (net.Conn, error)

func (d DialFrom) as(caller netip.Addr) dialer {
	return func(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
		if d == nil {
			return new(net.Dialer).DialContext(ctx, "tcp", to.String())
		}
		return d(ctx, caller, to)
	}
}

func callerOf(r *http.Request) netip.Addr {
	from, _ := netip.ParseAddrPort(r.RemoteAddr)
	return from.Addr().Unmap()
}

// check returns nil for success. Its error is shown to anybody, so it must hold nothing that the program sent but a
// status.
type check func(context.Context, dialer) error

type route struct {
	at [sha256.Size]byte // a hook's path is a secret
	http.Handler
}

type routes []route

// Handler serves each probe at its path At: 200 for success, else as Fail does. A probe without Timeout is a hook. The
// handler starts nothing until it is called. With dial the program sees the kubelet's address, and with nil the pod's.
func Handler(probes []mesh.Probe, podIP netip.Addr, dial DialFrom) (http.Handler, error) {
	if len(probes) > 0 && (!podIP.IsValid() || podIP.IsUnspecified()) {
		return nil, fmt.Errorf("the probes need the pod's address. Set %s from status.podIP", mesh.EnvPodIP)
	}
	var all routes
	seen := map[string]bool{}
	for i, p := range probes {
		if !strings.HasPrefix(p.At, "/probe/") || seen[p.At] || p.Port == 0 || p.Timeout < 0 {
			return nil, fmt.Errorf("health probe %d is invalid in the proxy's --mesh settings. Each probe needs a "+
				"unique path under /probe/, a port, and a timeout that is not negative", i+1)
		}
		seen[p.At] = true
		c, err := newCheck(p, netip.AddrPortFrom(podIP.Unmap(), p.Port))
		if err != nil {
			return nil, fmt.Errorf("probe %d: %w", i+1, err)
		}
		var h http.Handler = &shared{
			check: c, dial: dial, timeout: time.Duration(p.Timeout) * time.Second, last: map[netip.Addr]*run{},
		}
		if isHook(p) {
			h = &hook{check: c, dial: dial, turn: make(chan struct{}, 1)}
		}
		all = append(all, route{sha256.Sum256([]byte(p.At)), h})
	}
	return all, nil
}

func isHook(p mesh.Probe) bool { return p.Timeout == 0 }

func (all routes) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if strings.HasPrefix(r.URL.Path, failedPath) {
		panic(http.ErrAbortHandler)
	}
	at := sha256.Sum256([]byte(r.URL.Path))
	for _, route := range all {
		if subtle.ConstantTimeCompare(at[:], route.at[:]) == 1 && r.Method == http.MethodGet {
			// The kubelet decides how long it waits, not the limits of the server around this handler.
			_ = http.NewResponseController(w).SetWriteDeadline(time.Time{})
			// On a reused connection, the kubelet's client would repeat a hook that failed.
			w.Header().Set("Connection", "close")
			route.ServeHTTP(w, r)
			return
		}
	}
	http.NotFound(w, r)
}

// shared is a probe whose callers share its runs. So a stranger can neither keep the kubelet from its answer nor make
// the program answer more than a few times a second.
//
// The program may judge a probe by its source address, so the kubelet must not get the result of a stranger's run.
// The first maxCallers addresses therefore have their own runs. All later ones share those from the pod's address.
type shared struct {
	check   check
	dial    DialFrom
	timeout time.Duration

	mu   sync.Mutex
	last map[netip.Addr]*run
}

type run struct {
	started time.Time
	done    chan struct{}
	err     error // set before done is closed
}

func (s *shared) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	current := s.join(callerOf(r))
	select {
	case <-r.Context().Done():
		panic(http.ErrAbortHandler) // returning would answer 200
	case <-current.done:
	}
	if current.err != nil {
		Fail(w, r, current.err)
	}
}

// join returns the run that is under way or recent, or starts one.
func (s *shared) join(caller netip.Addr) *run {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dial == nil || s.last[caller] == nil && len(s.last) >= maxCallers {
		caller = netip.Addr{}
	}
	if last := s.last[caller]; last != nil {
		select {
		case <-last.done:
			if time.Since(last.started) < reuse {
				return last
			}
		default:
			return last
		}
	}
	next := &run{started: time.Now(), done: make(chan struct{})}
	s.last[caller] = next
	go func() {
		// Not the caller's context: by leaving, a stranger would fail the kubelet's probe.
		ctx, cancel := context.WithTimeout(context.Background(), s.timeout)
		defer cancel()
		next.err = s.check(ctx, s.dial.as(caller))
		close(next.done)
	}()
	return next
}

// hook runs once for each call, one call at a time, and for as long as its caller waits.
type hook struct {
	check check
	dial  DialFrom
	turn  chan struct{}
}

func (h *hook) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	select {
	case h.turn <- struct{}{}:
		defer func() { <-h.turn }()
		if h.check(r.Context(), h.dial.as(callerOf(r))) == nil {
			return
		}
	case <-r.Context().Done():
	}
	// The kubelet takes any status as a hook's success. Only a broken connection tells it of a failure.
	panic(http.ErrAbortHandler)
}
