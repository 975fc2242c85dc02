package proxy

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/gateway"
	"countersign.io/countersign/mesh/intention"
)

var legacy = mesh.Service{Name: "db", Namespace: "legacy"}

// newSource returns the strict proxy of a pod named web. The world's program stands for a server outside the mesh.
func newSource(t *testing.T, ca *authority, annotation string) (*world, *cluster) {
	k, m := newCluster(t)
	m.Pod, m.Outbound = must(mesh.ParseAnnotations(map[string]string{mesh.AnnotationOutside: annotation})),
		[]net.Listener{listen(t)}
	w := &world{running: start(t, m.Outbound[0], Config{Mesh: m}), ca: ca, program: listen(t)}
	if ca != nil {
		w.SetIdentity(ca.issue(web), bundles(ca))
	}
	return w, k
}

func legacyAnswer(kind Kind, rules ...*identity.Intention) *Destination {
	for _, r := range rules {
		r.To = "spiffe://example.org/" + identity.ReservedPath + "/outside/legacy/db"
	}
	return &Destination{
		Kind: kind, IDs: []string{db}, Name: legacy.String(),
		Services: []OutsideService{{legacy, intention.NewSet(rules)}},
	}
}

func startGateway(t *testing.T, to string) string {
	l := listen(t)
	g := must(gateway.New(gateway.Config{
		Listener: l, Drain: -1, Watch: func(string, func()) func() { return func() {} },
		Route: func(context.Context, string) ([]string, error) { return []string{to}, nil },
	}))
	go g.Run(t.Context())
	return l.Addr().String()
}

func TestSelfTestNeedsNoIdentity(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, nil, "")
	for _, to := range []string{"127.0.0.1:1", "[::1]:1"} {
		k.set(to, nil)
		if got, err := io.ReadAll(w.dial()); string(got) != mesh.Captured || err != nil {
			t.Errorf("%s: %q, %v", to, got, err)
		}
	}
	k.set(w.address, &Destination{Kind: KindOutside})
	w.wantRefusal(nil)
}

// While a Service has pods of both kinds, the answer lists those with a proxy, which may include the caller.
func TestDialledServiceWithPodsOfBothKinds(t *testing.T) {
	t.Parallel()
	pod, podCluster := newPod(t, "", Limits{})
	podCluster.edit(func() { podCluster.inMesh = true })
	w, k := newSource(t, pod.ca, "")
	dead := listen(t)
	dead.Close()

	// Another pod's call goes around the cluster IP.
	k.set(dead.Addr().String(), &Destination{Kind: KindMesh, IDs: []string{db}, Via: []string{pod.address}})
	pod.through(w.dialFrom("127.0.0.2"))

	// The listed pod's own call goes through it.
	k.set(pod.address, &Destination{Kind: KindMesh, IDs: []string{db}, Via: []string{dead.Addr().String()}})
	pod.through(w.dialFrom("127.0.0.1"))
}

func TestDialledInTheMesh(t *testing.T) {
	t.Parallel()
	pod, podCluster := newPod(t, "", Limits{})
	podCluster.edit(func() { podCluster.inMesh = true })
	w, k := newSource(t, pod.ca, "")
	k.set(pod.address, &Destination{Kind: KindMesh, IDs: []string{other, db}})
	pod.through(w.dial())
	pod.through(w.dial())
	pod.SetIdentity(pod.ca.issue(db), bundles(pod.ca)) // like another pod, it cannot read the ticket
	pod.through(w.dial())

	k.set(pod.address, legacyAnswer(KindMixed))
	pod.through(w.dial())

	dead := listen(t)
	dead.Close()
	k.set(dead.Addr().String(), &Destination{
		Kind: KindMesh, IDs: []string{db}, Via: []string{dead.Addr().String(), startGateway(t, pod.address)},
		ServerName: legacy.GatewayName(5432),
	})
	for range 3 {
		pod.through(w.dial())
	}

	// The address has a new owner.
	k.set(pod.address, &Destination{Kind: KindMesh, IDs: []string{other}})
	w.wantRefusal(nil)
	k.edit(func() { k.newer = &Destination{Kind: KindMesh, IDs: []string{db}} })
	pod.speaking(w.dial(), "sent once, and only to the right name")
	if n := pod.statsOf(web).Connections; n != 8 || pod.statsOf("").Connections != 0 {
		t.Errorf("%+v", pod.Stats())
	}
}

func TestDialledOutlastsTheDirectory(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, newAuthority("example.org"), "*")
	w.SetStrict(false)
	k.set(w.program.Addr().String(), &Destination{Kind: KindOutside})
	k.edit(func() { k.misses = 1 })
	w.speaking(w.dial(), "late, but whole")
}

func TestHandshakeIsTriedAgainAfterAGreeting(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, newAuthority("example.org"), "")
	k.set(w.program.Addr().String(), &Destination{Kind: KindMesh, IDs: []string{db}})
	client := w.dial()
	for range 2 {
		server := w.accepted()
		wantText(t, server, "\x16\x03")
		io.WriteString(server, "INFO {}\r\n")
	}
	wantBroken(t, client)
	if s := w.statsOf(db); s.HandshakeFailures != 2 {
		t.Errorf("%+v", s)
	}
}

func TestDialledWithoutADestination(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, newAuthority("example.org"), "*")
	w.SetStrict(false)
	for text, answer := range map[string]*Destination{
		"service discovery did not answer for the address": nil,
		"the Service has no pods":                          {Reason: "the Service has no pods"},
	} {
		k.set(w.program.Addr().String(), answer)
		if w.wantRefusal(nil); w.logged(text) != 1 {
			t.Errorf("the log does not say %q", text)
		}
	}
	if s := w.statsOf(""); s.LookupFailures != 1 || s.DeniedConnections != 1 {
		t.Errorf("%+v", s)
	}
}

func TestOutside(t *testing.T) {
	t.Parallel()
	ca := newAuthority("example.org")
	for name, tt := range map[string]struct {
		annotation string
		answer     *Destination
		refusal    string
	}{
		"nothing allows": {"db.other *:1", legacyAnswer(KindOutside, allow(other)), reasonOutside},
		"a Service":      {"db.legacy", legacyAnswer(KindOutside), ""},
		"a range":        {"127.0.0.0/8", &Destination{Kind: KindOutside}, ""},
		"a rule":         {"", legacyAnswer(KindOutside, allow(web)), ""},
		"mixed":          {"", legacyAnswer(KindMixed, allow(web)), ""},
		"an HTTP allow":  {"", legacyAnswer(KindOutside, allow(web, "GET /")), reasonOutside},
		"a deny":         {"*", legacyAnswer(KindOutside, allow(web), deny(web)), intention.ReasonDenied},
		"an HTTP deny":   {"*", legacyAnswer(KindOutside, deny(web, "GET /")), intention.ReasonNotHTTP},
		"too many rules": {"*", &Destination{Kind: KindOutside, Services: []OutsideService{{}}}, reasonOutsideRules},
	} {
		t.Run(name, func(t *testing.T) {
			w, k := newSource(t, ca, tt.annotation)
			k.set(w.program.Addr().String(), tt.answer)
			peer := newOutside(k.to, tt.answer).name
			w.SetStrict(false)
			client, server := w.through(w.dial())
			f := w.awaitPlain(identity.TrafficOutside, peer, "")
			if _, err := identity.NormalizeTraffic(f, time.Now()); err != nil || f.ShadowDenied != (tt.refusal != "") ||
				f.To != web || f.Port != k.to.Port() {
				t.Errorf("%+v, %v", f, err)
			}
			if w.SetStrict(true); tt.refusal == "" {
				pass(t, client, server, "still open")
				w.through(w.dial())
				return
			}
			wantBroken(t, client, server)
			w.wantRefusal(nil)
			w.awaitPlain(identity.TrafficOutside, peer, tt.refusal)
			if tt.refusal == reasonOutside && w.logged(fmt.Sprint("add db.legacy:", f.Port)) == 0 {
				t.Error("the log does not name the annotation")
			}
		})
	}
}

func TestOutsideIsDecidedAgain(t *testing.T) {
	t.Parallel()
	w, k := newSource(t, newAuthority("example.org"), "")
	to := w.program.Addr().String()
	for _, next := range []*Destination{legacyAnswer(KindOutside, allow(web), deny(web)), {Kind: KindMesh}} {
		k.set(to, legacyAnswer(KindOutside, allow(web)))
		client, server := w.through(w.dial())
		k.set(to, next)
		wantBroken(t, client, server)
	}

	k.set(to, legacyAnswer(KindOutside, allow(web)))
	client, server := w.through(w.dial())
	server.CloseWrite()
	wantEOF(t, client)
	pass(t, client, server, "after the half-close")
	ending := allow(web)
	ending.ExpiresAt = time.Now().Add(50 * time.Millisecond)
	k.set(to, legacyAnswer(KindOutside, ending))
	wantBroken(t, server)

	dns := &conn{p: w.Proxy, plain: newOutside(netip.MustParseAddrPort("192.0.2.1:53"), legacyAnswer(KindOutside))}
	if d := dns.decide(w.state.Load(), nil, time.Now()); d.Verdict != intention.Allowed {
		t.Errorf("DNS: %+v", d)
	}
}

func TestOutsideDialLastsWhileTheProgramWaits(t *testing.T) {
	t.Parallel()
	k, m := newCluster(t)
	m.Outbound = []net.Listener{listen(t)}
	w := &world{running: start(t, m.Outbound[0], Config{Mesh: m, Limits: Limits{DialTimeout: 1}}), program: listen(t)}
	w.SetStrict(false)
	k.set(w.program.Addr().String(), &Destination{Kind: KindOutside})
	// The kernel ignores further connections while one fills the backlog.
	_ = must(w.program.SyscallConn()).Control(func(fd uintptr) { _ = unix.Listen(int(fd), 0) })
	keep(t, must(net.Dial("tcp", w.program.Addr().String())))
	waiting, leaving := w.dial(), w.dial()
	leaving.CloseWrite()
	wantBroken(t, leaving)
	w.accepted()
	w.through(waiting)
}

func TestCapturedCountsAreBounded(t *testing.T) {
	t.Parallel()
	w, _ := newSource(t, nil, "")
	for i := range 2 * maxPortFlows {
		name, port := fmt.Sprint("service", i), uint16(i+1)
		w.rows.ofCaptured(Service{Port: port})
		w.rows.ofCaptured(Service{Outbound: true, Peer: name, Port: port})
		w.traffic.add(identity.Flow{Kind: identity.TrafficOutside, To: web, Peer: name, Port: port}, nil, time.Now())
	}
	if len(w.Stats()) > 2*maxRows || w.rows.ofCaptured(Service{Peer: db, Port: 80}).stats.Peer != db {
		t.Errorf("%d rows, or no room for a caller", len(w.Stats()))
	}
	all := w.TakeTraffic()
	for _, f := range all {
		if _, err := identity.NormalizeTraffic(f, time.Now()); err != nil || len(all) > maxPortFlows+1 {
			t.Fatalf("%d flows, %v", len(all), err)
		}
	}
}

func TestOneDestinationCannotHoldAllDials(t *testing.T) {
	var d dials
	dead, alive := netip.MustParseAddrPort("192.0.2.1:80"), netip.MustParseAddrPort("192.0.2.2:80")
	deadSlots, _ := d.join(dead, 4)
	if _, ok := d.join(dead, 4); ok {
		t.Error("no limit for one destination")
	}
	d.leave(dead)
	if slots, ok := d.join(alive, 4); !ok || slots == deadSlots {
		t.Error("no room for another destination")
	}
	d.leave(alive)
	if d.leave(dead); len(d.to)+d.count > 0 {
		t.Error("destinations are left behind")
	}
}
