package proxy

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

var permissiveEgress = mesh.NamespaceMode{Strict: true, PermissiveEgress: true}

// TestEgressDecisions calls only the decision, so it dials nothing.
func TestEgressDecisions(t *testing.T) {
	t.Parallel()
	w, _ := newSource(t, newAuthority("example.org"), "db.listed")
	call := func(answer *Destination) *conn {
		return &conn{p: w.Proxy, plain: newOutside(netip.MustParseAddrPort("192.0.2.1:443"), answer)}
	}
	check := func(name string, c *conn, mode mesh.NamespaceMode, want string) {
		t.Helper()
		w.SetMode(mode)
		d := c.decide(w.state.Load(), nil, time.Now())
		if allowed := d.Verdict == intention.Allowed; allowed != (want == "") || (!allowed && d.Reason != want) {
			t.Errorf("%s with %+v: the decision is %+v, want the reason %q", name, mode, d, want)
		}
	}

	unreadable := &Destination{Kind: KindOutside, Services: []OutsideService{{}}}
	unreadableEndpoint := external()
	unreadableEndpoint.EndpointOf = map[uint16][]OutsideService{443: {{Service: must(mesh.ParseService("db.listed"))}}}
	disputed := legacyAnswer(KindOutside, allow(web))
	disputed.Services = append(disputed.Services, legacyAnswer(KindOutside, deny(web)).Services...)
	for name, c := range map[string]struct {
		answer                 *Destination
		restricted, permissive string
	}{
		"an address":       {external(), reasonOutside, ""},
		"a Service":        {legacyAnswer(KindOutside), reasonOutside, ""},
		"a mixed Service":  {legacyAnswer(KindMixed), reasonOutside, ""},
		"an allow":         {legacyAnswer(KindOutside, allow(web)), "", ""},
		"a deny":           {legacyAnswer(KindOutside, deny(web)), intention.ReasonDenied, intention.ReasonDenied},
		"unreadable rules": {unreadable, reasonOutsideRules, reasonOutsideRules},
		"the mesh":         {&Destination{Kind: KindMesh}, reasonNotOutside, reasonNotOutside},

		"a Service in the mesh":             {legacyAnswer(KindMesh), reasonNotOutside, reasonNotOutside},
		"a second Service's deny":           {disputed, intention.ReasonDenied, intention.ReasonDenied},
		"an endpoint":                       {externalEndpoint(deny(other)), reasonOutside, ""},
		"an endpoint with unreadable rules": {unreadableEndpoint, reasonOutside, ""},
	} {
		check(name, call(c.answer), mesh.NamespaceMode{PermissiveEgress: true}, "")
		check(name, call(c.answer), mesh.NamespaceMode{Strict: true}, c.restricted)
		check(name, call(c.answer), permissiveEgress, c.permissive)
		if got := call(c.answer).shadow(w.state.Load(), nil, time.Now()).Reason; got != c.restricted {
			t.Errorf("%s: the record warns of %q, want %q", name, got, c.restricted)
		}
	}

	ruled := call(legacyAnswer(KindOutside, allow(web)))
	ruled.outside().setResolved("db.example.com")
	if d := ruled.decide(w.state.Load(), nil, time.Now()); d.Verdict != intention.Allowed || d.Rule == nil {
		t.Errorf("the decision is %+v, want the intention's allow, whatever else lists the call", d)
	}

	check("a plaintext caller", &conn{p: w.Proxy, plain: &plain{}}, permissiveEgress, reasonStrict)
	w.SetIdentity(nil, nil)
	check("no identity", call(external()), permissiveEgress, reasonNoIdentity)
}

// A name cannot allow these calls, so their records must keep the address. The test dials nothing.
func TestWhichCallsKeepTheirAddress(t *testing.T) {
	for to, want := range map[string]bool{"192.0.2.1:443": true, "192.0.2.1:53": false, "[fe80::1]:443": false} {
		c := &conn{plain: newOutside(netip.MustParseAddrPort(to), external())}
		if got := c.mayHaveHost(); got != want {
			t.Errorf("a call to %s is recorded by name: %t, want %t", to, got, want)
		}
	}
}

func TestServerNamesAreLearned(t *testing.T) {
	for name, mode := range map[string]mesh.NamespaceMode{
		"permissive mode": {}, "permissive egress": permissiveEgress,
	} {
		t.Run(name, func(t *testing.T) {
			w := newHostWorld(t, "", Limits{DialTimeout: time.Hour}) // A wait for the name would never end.
			w.SetMode(mode)
			w.point("192.0.2.1")
			client, server := w.callByName("a.example.com")
			if !w.awaitPlain(identity.TrafficOutside, "a.example.com.", "").ShadowDenied {
				t.Error("the record does not say that restricted egress would deny the call")
			}
			w.through(w.dial())
			w.awaitPlain(identity.TrafficOutside, "192.0.2.1", "")
			w.speaking(w.dial(), "\x16\x03\x01") // This only begins like TLS.

			w.SetMode(permissiveEgress)
			pass(t, client, server, "still open")
			w.SetStrict(true)
			wantBroken(t, client, server)
		})
	}
}

func TestListedHostsWithPermissiveEgress(t *testing.T) {
	w := newHostWorld(t, "db.example.net:443 *.example.com:443", Limits{})
	w.SetMode(permissiveEgress)
	w.point("192.0.2.1", "192.0.2.1")
	client, server := w.through(w.dial())
	w.awaitFlow(func(f identity.Flow) bool { return f.Peer == "db.example.net." && !f.ShadowDenied })

	w.point("192.0.2.9", "192.0.2.1")
	for name, want := range map[string]bool{"a.example.com": false, "other.test": true} {
		w.callByName(name)
		if got := w.awaitPlain(identity.TrafficOutside, name+".", "").ShadowDenied; got != want {
			t.Errorf("restricted egress would deny the call to %s: %t, want %t", name, got, want)
		}
	}
	w.wantDialled("192.0.2.1", "192.0.2.9", "192.0.2.9")
	w.SetStrict(true)
	pass(t, client, server, "still open")
}

// hungAgent is a directory that answers only when its caller has stopped waiting.
type hungAgent struct{ *cluster }

func (hungAgent) IsBeyond(netip.Addr) bool { return true }

func (hungAgent) Dialled(ctx context.Context, _ netip.AddrPort, _ *Destination) (*Destination, error) {
	<-ctx.Done()
	return &Destination{Kind: KindOutside}, nil
}

func TestPermissiveEgressWaitsForNoAgent(t *testing.T) {
	t.Parallel()
	k, m := newCluster(t)
	w := &world{ca: newAuthority("example.org"), program: listen(t)}
	m.Directory, m.Outbound = hungAgent{k}, []net.Listener{listen(t)}
	m.Pod.OutsideHosts = []mesh.OutsideHost{{Name: "*.example.com", Port: 443}}
	m.lookup = func(context.Context, string, string) ([]netip.Addr, error) { return nil, nil }
	m.dial = func(context.Context, string) (net.Conn, error) { return net.Dial("tcp", w.program.Addr().String()) }
	w.running = start(t, m.Outbound[0], Config{Mesh: m, Limits: Limits{DialTimeout: time.Hour}})
	w.SetIdentity(w.ca.issue(web), bundles(w.ca))
	w.SetMode(permissiveEgress)

	k.set("192.0.2.1:443", nil)
	w.through(w.dial())
}

func TestConnectionsDrainWhenTheirServiceJoins(t *testing.T) {
	t.Parallel()
	ca := newAuthority("example.org")
	answers := func(next *Destination) func(*cluster, *conn) {
		return func(k *cluster, c *conn) { k.set(c.outside().to.String(), next) }
	}
	for name, end := range map[string]func(*cluster, *conn){
		"a deny":               answers(legacyAnswer(KindMesh, deny(web))),
		"unreadable rules":     answers(&Destination{Kind: KindMesh, Services: []OutsideService{{}}}),
		"a strict destination": answers(&Destination{Kind: KindMesh}),
		"a refusal":            answers(legacyAnswer(KindRefused)),
		"restricted egress":    func(_ *cluster, c *conn) { c.p.SetStrict(true) },
		"the time is up": func(_ *cluster, c *conn) {
			c.outside().drainEnd.Store(new(time.Now().Add(50 * time.Millisecond)))
			c.reviewNow()
		},
	} {
		t.Run(name, func(t *testing.T) {
			w, k := newSource(t, ca, "db.legacy")
			w.SetMode(permissiveEgress)
			k.set(w.program.Addr().String(), legacyAnswer(KindMixed))
			client, server := w.through(w.dial())

			c := w.openConns()[0]
			k.set(w.program.Addr().String(), legacyAnswer(KindMesh))
			c.askAgain() // The watch does the same, but in the background.
			pass(t, client, server, "a request in flight")
			w.dial()
			wantText(t, w.accepted(), "\x16\x03") // A new connection begins with TLS.

			end(k, c)
			wantBroken(t, client, server)
		})
	}
}

func TestFurtherAnswersDoNotProlongDraining(t *testing.T) {
	o, joined := newOutside(netip.MustParseAddrPort("192.0.2.1:80"), legacyAnswer(KindOutside)).outside, time.Now()
	o.setAnswer(legacyAnswer(KindMesh), joined)
	o.setAnswer(legacyAnswer(KindMesh), joined.Add(joinGrace/2))
	if got, want := o.nextExpiry(joined), joined.Add(joinGrace); !got.Equal(want) {
		t.Errorf("the draining ends at %v, want %v", got, want)
	}
}
