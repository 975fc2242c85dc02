package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/mesh/intention"
)

const caller = "shop/web" // the directory's name for 127.0.0.1

// cluster stands in for a pod's kernel and directory. All its connections have dialled one address.
type cluster struct {
	mu       sync.Mutex
	to       netip.AddrPort
	answer   *Destination // nil: none comes
	newer    *Destination // for one who asks after answer
	watchers map[*func()]bool
	inMesh   bool
	ids      []string // of the caller
	misses   int      // so many questions get no answer in time
	lapsed   bool
}

func (*cluster) AwaitSource(context.Context, netip.Addr) string { return "" }
func (*cluster) IsBeyond(netip.Addr) bool                       { return false }
func (*cluster) NoteCall(netip.AddrPort, imports.Outcome)       {}

func (k *cluster) JoinLapsed() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lapsed
}

func (k *cluster) edit(change func()) {
	k.mu.Lock()
	defer k.mu.Unlock()
	change()
	for changed := range k.watchers {
		(*changed)()
	}
}

func (k *cluster) set(to string, answer *Destination) {
	k.edit(func() { k.to, k.answer = netip.MustParseAddrPort(to), answer })
}

func (k *cluster) original(net.Conn) (netip.AddrPort, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.to, nil
}

func (k *cluster) Dialled(_ context.Context, _ netip.AddrPort, after *Destination) (*Destination, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.lapsed && k.answer == nil {
		return nil, errcode.ErrJoinLapsed
	}
	if after != nil && k.newer != nil {
		k.answer = k.newer
	}
	if k.misses--; k.answer == after || k.misses >= 0 {
		return nil, context.DeadlineExceeded
	}
	return k.answer, nil
}

func (k *cluster) Source(_ context.Context, from netip.Addr) (string, bool, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if from.String() != "127.0.0.1" {
		return "", false, context.DeadlineExceeded
	}
	return caller, k.inMesh, nil
}

func (k *cluster) SourceIDs(netip.Addr) []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.ids
}

func (k *cluster) Watch(_ netip.AddrPort, changed func()) func() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.watchers[&changed] = true
	return func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		delete(k.watchers, &changed)
	}
}

func newCluster(t *testing.T) (*cluster, *Mesh) {
	k := &cluster{watchers: map[*func()]bool{}}
	t.Cleanup(func() {
		if len(k.watchers) > 0 {
			t.Error("a watch was not stopped")
		}
	})
	return k, &Mesh{Pod: &mesh.Pod{Port: mesh.DefaultPort}, Directory: k, Original: k.original}
}

// newPod returns a permissive world whose listener is a captured one.
func newPod(t *testing.T, protocol string, limits Limits) (*world, *cluster) {
	k, m := newCluster(t)
	w := newWorld(t, func(cfg *Config) {
		k.set(cfg.Inbound[0].Target, nil)
		m.Inbound, m.Pod.Protocols = []net.Listener{cfg.Inbound[0].Listener}, map[uint16]string{k.to.Port(): protocol}
		*cfg = Config{Mesh: m, Limits: limits}
	})
	if w.Ready() == nil {
		t.Error("ready without a mode")
	}
	if w.SetStrict(false); w.Ready() != nil {
		t.Error(w.Ready())
	}
	return w, k
}

func (w *world) asProxy(id string) *tls.Config {
	cfg := w.as(id)
	cfg.ServerName = mesh.ServerName
	return cfg
}

// speaking connects a client that speaks first.
func (w *world) speaking(client net.Conn, text string) (_ net.Conn, program *net.TCPConn) {
	w.t.Helper()
	io.WriteString(client, text)
	program = w.accepted()
	wantText(w.t, program, text)
	return client, program
}

func (r *running) awaitPlain(kind identity.TrafficKind, peer, reason string) identity.Traffic {
	r.t.Helper()
	return r.awaitFlow(func(f identity.Flow) bool {
		return f.Kind == kind && f.From == "" && f.Peer == peer && f.Reason == reason && f.Denied == (reason != "")
	})
}

func TestPermissiveThenStrict(t *testing.T) {
	t.Parallel()
	w, k := newPod(t, "", Limits{})
	k.edit(func() { k.inMesh = true })
	plain, plainProgram := w.speaking(w.dial(), "G")
	w.awaitPlain(identity.TrafficConnection, caller, "")
	w.speaking(w.dialFrom("127.0.0.2"), "G")
	w.awaitPlain(identity.TrafficConnection, "127.0.0.2", "")
	go tls.Client(w.dial(), w.as(web)).Handshake()
	wantText(t, w.accepted(), "\x16\x03") // a program's own TLS
	secure, secureProgram := w.through(w.dialTLS(w.asProxy(web)))
	w.wantRefusal(w.asProxy(other))
	w.reportOpen()
	w.awaitPlain(identity.TrafficOpen, caller, "")

	w.SetStrict(true)
	wantBroken(t, plain, plainProgram)
	w.awaitPlain(identity.TrafficCut, caller, reasonStrict)
	pass(t, secure, secureProgram, "still open")
	w.through(w.dialTLS(w.as(web))) // with any server name
	plain = w.dial()
	io.WriteString(plain, "GET / HTTP/1.1\r\n")
	wantBroken(t, plain)
	w.awaitPlain(identity.TrafficConnection, caller, reasonPlaintext)
	if s := w.statsOf(""); s.Connections != 3 || s.PlainConnections != 3 || s.Plaintext != 1 || s.Cut != 3 {
		t.Errorf("%+v", s)
	}
}

func TestDenyHoldsForPlaintextFromTheMesh(t *testing.T) {
	t.Parallel()
	w, k := newPod(t, "", Limits{})
	k.edit(func() { k.inMesh, k.ids = true, []string{other} })
	client, program := w.speaking(w.dial(), "without a rule")
	w.setRules(deny(other))
	wantBroken(t, client, program)
	client = w.dial()
	io.WriteString(client, "G")
	wantBroken(t, client)
	w.awaitPlain(identity.TrafficConnection, caller, intention.ReasonDenied)
	w.speaking(w.dialFrom("127.0.0.2"), "a caller without a proxy")
	k.edit(func() { k.ids = []string{web} })
	w.speaking(w.dial(), "another caller")
}

func TestPermissivePort(t *testing.T) {
	t.Parallel()
	for _, listed := range []bool{true, false} {
		k, m := newCluster(t)
		m.Outbound = []net.Listener{listen(t)}
		w := newWorld(t, func(cfg *Config) {
			k.set(cfg.Inbound[0].Target, &Destination{Kind: KindOutside})
			m.Inbound, m.Pod.Permissive = []net.Listener{cfg.Inbound[0].Listener}, []uint16{1}
			if listed {
				m.Pod.Permissive = append(m.Pod.Permissive, k.to.Port())
			}
			*cfg = Config{Mesh: m}
		})
		w.SetStrict(false)
		plain, program := w.speaking(w.dial(), "G")
		w.SetStrict(true)
		if !listed {
			wantBroken(t, plain, program)
			continue
		}
		pass(t, plain, program, "still open")
		w.speaking(w.dial(), "G")
		w.through(w.dialTLS(w.asProxy(web)))
		w.wantRefusal(w.asProxy(other)) // the rules hold for callers in the mesh
		// The same port number of a destination outside the mesh stays closed.
		if c, err := net.Dial("tcp", m.Outbound[0].Addr().String()); err == nil { // the reset may come first
			wantBroken(t, keep(t, c))
		}
		w.awaitPlain(identity.TrafficOutside, "127.0.0.1", reasonOutside)
	}
}

func TestStrictRefusesASilentStrangerSoon(t *testing.T) {
	t.Parallel()
	w, _ := newPod(t, "", Limits{HandshakeTimeout: time.Hour})
	w.SetStrict(true)
	unknown := w.dialFrom("127.0.0.2") // it may be a slow proxy behind a translated address
	wantBroken(t, w.dial())
	w.awaitPlain(identity.TrafficConnection, caller, reasonPlaintext)
	secure := tls.Client(unknown, w.asProxy(web))
	if err := secure.Handshake(); err != nil {
		t.Fatal(err)
	}
	w.through(secure)
}

func TestConnectionsWaitForARestartedProxy(t *testing.T) {
	t.Parallel()
	k, m := newCluster(t)
	m.StartGrace, m.Outbound = time.Hour, []net.Listener{listen(t)}
	w := newWorld(t, func(cfg *Config) {
		k.set(cfg.Inbound[0].Target, &Destination{Kind: KindOutside})
		m.Inbound = []net.Listener{cfg.Inbound[0].Listener}
		*cfg = Config{Mesh: m}
	})
	inbound, outbound := w.dial(), keep(t, must(net.Dial("tcp", m.Outbound[0].Addr().String())))
	for _, c := range []net.Conn{inbound, outbound} {
		io.WriteString(c, "early")
		c.SetReadDeadline(time.Now().Add(50 * time.Millisecond)) // a slow machine can only make this pass
		if _, err := c.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("before the mode is known: %v", err)
		}
	}
	w.SetStrict(false)
	wantText(t, w.accepted(), "early")
	wantText(t, w.accepted(), "early")
}

func TestMeshCallersNeverFallToPlain(t *testing.T) {
	t.Parallel()
	w, k := newPod(t, "", Limits{})
	k.edit(func() { k.inMesh = true })
	w.setRulesFor(0, allow(web))
	w.wantRefusal(w.asProxy(web))
	w.awaitDenial(identity.TrafficConnection, reasonNoRules)
	w.SetIdentity(nil, nil)
	w.wantRefusal(w.asProxy(web))
	w.awaitDenial(identity.TrafficConnection, reasonNoIdentity)
	w.speaking(w.dial(), "the program's first connection")
}

func TestSilentClients(t *testing.T) {
	t.Parallel()
	w, _ := newPod(t, mesh.ProtocolServerFirst, Limits{})
	client, program := w.through(w.dial())
	w.awaitPlain(identity.TrafficConnection, caller, "")
	client.(*net.TCPConn).CloseWrite()
	wantEOF(t, program)
	pass(t, program, client, "after the half-close")
	program.SetLinger(0)
	program.Close()
	wantBroken(t, client)

	client, program = w.dial(), w.accepted() // a pool's
	pass(t, client, program, "at last")

	client, program = w.dial(), w.accepted() // a slow proxy
	secure := tls.Client(client, w.asProxy(web))
	if err := secure.Handshake(); err != nil {
		t.Fatal(err)
	}
	wantEOF(t, program)
	w.through(secure)

	client, program = w.dial(), w.accepted() // one that is too slow
	pass(t, program, client, "INFO")
	_ = tls.Client(client, w.asProxy(web)).Handshake()
	wantBroken(t, program)
	w.awaitDenial(identity.TrafficCut, reasonLateHello)
}

func TestUnclearOpenings(t *testing.T) {
	t.Parallel()
	w, k := newPod(t, "", Limits{HandshakeTimeout: 1})
	k.edit(func() { k.inMesh = true })
	stalled := w.dial()
	io.WriteString(stalled, "\x16\x03\x01\x02\x00\x01\x00\x01\x00\x03")
	w.speaking(w.dial(), "\x16")
	wantBroken(t, stalled)
}

func TestSilentClientsLeaveRoomForTheMesh(t *testing.T) {
	t.Parallel()
	w, k := newPod(t, "", Limits{Connections: 2, PerSource: 1, Handshakes: 1})
	silent, program := w.dial(), w.accepted()
	w.wantRefusal(nil)
	w.awaitPlain(identity.TrafficConnection, caller, reasonLimit)
	k.edit(func() { k.inMesh = true })
	w.through(w.dialTLS(w.asProxy(web)))
	pass(t, silent, program, "not displaced")
}

func TestHTTPPortsCountRequests(t *testing.T) {
	t.Parallel()
	w, _ := newPod(t, mesh.ProtocolHTTP, Limits{})
	w.dial() // for which the program is not dialled
	w.speaking(w.dial(), "plaintext is not parsed")
	io.WriteString(w.dialTLS(w.asProxy(web)), "GET /orders HTTP/1.1\r\nHost: db\r\n\r\n")
	wantText(t, w.accepted(), "GET /orders")
	w.awaitFlow(func(f identity.Flow) bool { return f.From == web && f.Path == "/orders" && !f.Denied })
}

func TestInboundIsNoRelay(t *testing.T) {
	t.Parallel()
	w, k := newPod(t, "", Limits{})
	w.program.Close()
	w.wantRefusal(w.asProxy(web))
	if w.logged("localhost only") != 1 {
		t.Error("no hint at a program that listens on localhost")
	}
	k.set(w.address, nil)
	w.wantRefusal(nil)
	if w.statsOf("").DeniedConnections != 1 {
		t.Errorf("%+v", w.Stats())
	}

	// The others are only judged, so that a fault here dials nothing.
	l := listen(t)
	keep(t, must(net.Dial("tcp", l.Addr().String())))
	s, m := must(w.sockets.wrap(keep(t, must(l.Accept())))), *w.cfg.Mesh
	for _, to := range []string{
		"127.0.0.2:80", "[::1]:80", "[::ffff:127.0.0.2]:80", "0.0.0.0:80", "[::]:80", "203.0.113.77:80",
		"127.0.0.1:4810", "127.0.0.1:4811", "127.0.0.1:4812", "127.0.0.1:0",
	} {
		k.set(to, nil)
		if _, err := m.programAddress(s); err == nil {
			t.Errorf("%s would be dialled", to)
		}
	}
	m.Original = nil
	if _, err := m.programAddress(s); err == nil {
		t.Error("a connection that the kernel has not redirected would be served")
	}
	m.Original = func(net.Conn) (netip.AddrPort, error) { return netip.AddrPort{}, errors.ErrUnsupported }
	if _, err := m.programAddress(s); err == nil {
		t.Error("a connection without a destination would be served")
	}
}

func (p *Proxy) SetStrict(strict bool) { p.SetMode(mesh.NamespaceMode{Strict: strict}) }
