package proxy

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"testing"

	"countersign.io/countersign/identity"
)

var programEnd = netip.MustParseAddrPort("10.0.0.1:40000")

func (w *world) predial(to string) error {
	return w.Predial(w.t.Context(), programEnd, netip.MustParseAddrPort(to))
}

// wantNoPredials checks that nothing of the predials is left.
func (w *world) wantNoPredials() {
	w.t.Helper()
	w.predials.mu.Lock()
	defer w.predials.mu.Unlock()
	w.dials.mu.Lock()
	defer w.dials.mu.Unlock()
	if len(w.predials.waiting)+len(w.predials.passed)+w.dials.count > 0 {
		w.t.Errorf("left: %v, %v and %d dials", w.predials.waiting, w.predials.passed, w.dials.count)
	}
}

func TestPredialBecomesTheConnection(t *testing.T) {
	t.Parallel()
	pod, podCluster := newPod(t, "", Limits{})
	podCluster.edit(func() { podCluster.inMesh = true })
	pod.SetStrict(true)
	w, k := newSource(t, pod.ca, "*")
	k.set(pod.address, &Destination{Kind: KindMesh, IDs: []string{db}})
	if err := w.predial(pod.address); err != nil {
		t.Fatal(err)
	}
	pod.through(w.dial())

	outside := w.program.Addr().String()
	k.set(outside, &Destination{Kind: KindOutside})
	if err := w.predial(outside); err != nil {
		t.Fatal(err)
	}
	server := w.accepted()
	io.WriteString(server, "an early greeting")
	client := w.dial()
	wantText(t, client, "an early greeting")
	pass(t, client, server, "on the same connection")
}

func TestPredialFailsTheConnect(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, newAuthority("example.org"), "127.0.0.1:2")
	const closed = "127.0.0.1:2" // no test can be given this port
	live := w.program.Addr().String()
	imported := &Destination{Kind: KindMesh, IDs: []string{db}, Via: []string{live}}
	for name, c := range map[string]struct {
		to     string
		answer *Destination
		want   error
	}{
		"nothing listens in the mesh": {closed, &Destination{Kind: KindMesh, IDs: []string{db}}, syscall.ECONNREFUSED},
		"nothing listens outside":     {closed, legacyAnswer(KindOutside), syscall.ECONNREFUSED},
		"no endpoints":                {live, &Destination{Reason: "it has no pods"}, syscall.ECONNREFUSED},
		"strict":                      {live, legacyAnswer(KindOutside), syscall.ECONNREFUSED},
		"no answer":                   {live, nil, nil},
		"a gateway":                   {live, imported, nil},
	} {
		k.set(c.to, c.answer)
		if err := w.predial(c.to); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
		w.wantNoPredials()
	}
	if s := w.statsOf(db); s.TargetFailures != 1 {
		t.Errorf("%+v", s)
	}
	w.awaitPlain(identity.TrafficOutside, legacy.String(), reasonOutside)
	// None of them has dialled the live address, so the first connection there is this one.
	w.SetStrict(false)
	k.set(live, &Destination{Kind: KindOutside})
	w.speaking(w.dial(), "first")
}

func TestALapseFailsTheConnectAndGetsTheBlame(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		answer *Destination
		hint   string
	}{
		"no answer":          {nil, "Join the cluster again"},
		"an unknown address": {&Destination{Kind: KindOutside}, "Join the cluster again"},
		"a known Service":    {legacyAnswer(KindOutside), "to the pod's annotation"},
	} {
		w, k := newSource(t, newAuthority("example.org"), "127.0.0.1:2")
		to := w.program.Addr().String()
		k.set(to, c.answer)
		k.edit(func() { k.lapsed = true })
		if err := w.predial(to); !errors.Is(err, syscall.ECONNREFUSED) || w.logged(c.hint) != 1 {
			t.Errorf("%s: got %v and %d lines with %q, want a refusal and one", name, err, w.logged(c.hint), c.hint)
		}
		w.wantNoPredials()
	}
}

func TestPredialWaitsForTheNextSYNAndThenExpires(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, newAuthority("example.org"), "*")
	to := w.program.Addr().String()
	k.set(to, &Destination{Kind: KindOutside})
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	k.edit(func() { // the directory cannot answer meanwhile
		for range 3 {
			if err := w.Predial(gone, programEnd, netip.MustParseAddrPort(to)); !errors.Is(err, context.Canceled) {
				t.Error(err)
			}
		}
	})
	wantBroken(t, w.accepted())
	w.wantNoPredials()
	w.speaking(w.dial(), "the three SYNs made one connection")
}

func TestConnectError(t *testing.T) {
	for cause, want := range map[error]error{
		syscall.EHOSTUNREACH: syscall.EHOSTUNREACH, os.ErrDeadlineExceeded: context.DeadlineExceeded,
		syscall.EMFILE: nil,
	} {
		if got := connectError(&net.OpError{Op: "dial", Err: cause}); !errors.Is(got, want) {
			t.Errorf("%v: %v, want %v", cause, got, want)
		}
	}
}

func TestProgramIsDialledFromTheCaller(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{"", "http"} {
		callers := make(chan netip.Addr, 2)
		k, m := newCluster(t)
		m.DialProgram = func(_ context.Context, caller netip.Addr, program netip.AddrPort) (net.Conn, error) {
			callers <- caller
			return net.Dial("tcp", program.String())
		}
		w := newWorld(t, func(cfg *Config) {
			k.set(cfg.Inbound[0].Target, nil)
			m.Inbound = []net.Listener{cfg.Inbound[0].Listener}
			m.Pod.Protocols = map[uint16]string{k.to.Port(): protocol}
			*cfg = Config{Mesh: m}
		})
		w.SetStrict(false)
		for _, dial := range []func() net.Conn{
			func() net.Conn { return w.dial() }, func() net.Conn { return w.dialTLS(w.asProxy(web)) },
		} {
			client := dial()
			io.WriteString(client, "GET / HTTP/1.1\r\nHost: db\r\n\r\n")
			wantText(t, w.accepted(), "GET / ")
			if got := <-callers; got != addrPort(client.LocalAddr()).Addr() {
				t.Errorf("protocol %q: from %s", protocol, got)
			}
		}
	}
}
