package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
	"countersign.io/countersign/mesh/intention"
)

func external() *Destination { return &Destination{Kind: KindOutside, External: true} }

// TestWhatANameOpens calls only the decision, so it dials none of these addresses.
func TestWhatANameOpens(t *testing.T) {
	p := &Proxy{cfg: Config{Mesh: &Mesh{Pod: &mesh.Pod{}}}}
	check := func(address string, answer *Destination, wantReason string) {
		t.Helper()
		c := &conn{p: p, plain: newOutside(netip.AddrPortFrom(netip.MustParseAddr(address), 443), answer)}
		c.outside().setResolved("db.example.com")
		d := c.decideOutside(&state{name: web}, (*intention.Set).Decide, time.Now())
		if d.Reason != wantReason || (d.Verdict == intention.Allowed) != (wantReason == "") {
			t.Errorf("%s with %+v: the decision is %+v, want the reason %q", address, answer, d, wantReason)
		}
	}
	for _, address := range strings.Fields("192.0.2.1 10.0.0.1 172.16.0.1 192.168.0.1 100.64.0.1 fd00:1::1") {
		check(address, external(), "")
	}
	for _, address := range strings.Fields(`127.0.0.1 127.9.9.9 ::1 ::ffff:127.0.0.1 0.0.0.0 :: ::ffff:0.0.0.0
		169.254.169.254 ::ffff:169.254.170.23 fe80::1 224.0.0.1 255.255.255.255 fd00:ec2::254 fd00:ec2::23%eth0
		fd20:ce::254 168.63.129.16 ::ffff:168.63.129.16 100.100.100.200 fd00:a9fe:a9fe::1 192.0.0.192`) {
		check(address, external(), hostnames.ReasonNoAddress)
	}
	check("10.0.0.1", &Destination{Kind: KindOutside}, hostnames.ReasonNoAddress) // a node, or no answer
	check("10.0.0.1", &Destination{Kind: KindOutside, Name: "legacy/db"}, hostnames.ReasonNoAddress)
	check("10.0.0.1", legacyAnswer(KindOutside), hostnames.ReasonNoAddress)
	check("10.0.0.1", &Destination{Kind: KindMesh}, reasonNotOutside)
	check("10.0.0.1", legacyAnswer(KindOutside, deny(web)), intention.ReasonDenied)
	check("10.0.0.1", externalEndpoint(deny(web)), intention.ReasonDenied)
	check("10.0.0.1", externalEndpoint(deny(other)), "")

	unknownRules := externalEndpoint(deny(other))
	unknownRules.EndpointOf[443][0].Rules = nil
	check("10.0.0.1", unknownRules, reasonOutsideRules)
}

func externalEndpoint(r *identity.Intention) *Destination {
	answer := external()
	answer.EndpointOf = map[uint16][]OutsideService{443: legacyAnswer(KindOutside, r).Services}
	return answer
}

const deadHost = "192.0.2.66"

// hostWorld is a strict pod that lists host names. All names have the same addresses, and whatever the proxy dials,
// except deadHost, leads to the world's program.
type hostWorld struct {
	*world
	k *cluster

	// Guarded by k.mu.
	addrs   []netip.Addr
	fixed   map[string]string // the names that have their own address instead
	dialled []string
}

func newHostWorld(t *testing.T, hosts string, limits Limits) *hostWorld {
	t.Parallel()
	k, m := newCluster(t)
	w := &hostWorld{world: &world{ca: newAuthority("example.org"), program: listen(t)}, k: k}
	m.Pod = must(mesh.ParseAnnotations(map[string]string{mesh.AnnotationOutsideHosts: hosts}))
	m.Outbound = []net.Listener{listen(t)}
	m.lookup = func(_ context.Context, _, name string) ([]netip.Addr, error) {
		k.mu.Lock()
		defer k.mu.Unlock()
		if address, ok := w.fixed[name]; ok {
			return []netip.Addr{netip.MustParseAddr(address)}, nil
		}
		return w.addrs, nil
	}
	m.dial = func(_ context.Context, target string) (net.Conn, error) {
		if strings.HasPrefix(target, deadHost) {
			return nil, syscall.ECONNREFUSED
		}
		k.edit(func() { w.dialled = append(w.dialled, strings.TrimSuffix(target, ":443")) })
		return net.Dial("tcp", w.program.Addr().String())
	}
	limits.DialTimeout = cmp.Or(limits.DialTimeout, patience)
	w.running = start(t, m.Outbound[0], Config{Mesh: m, Limits: limits})
	w.SetIdentity(w.ca.issue(web), bundles(w.ca))
	return w
}

// point sets the address that the program dials, and those that DNS gives the proxy.
func (w *hostWorld) point(dialled string, resolved ...string) {
	w.k.set(dialled+":443", external())
	w.k.edit(func() {
		w.addrs = nil
		for _, text := range resolved {
			w.addrs = append(w.addrs, netip.MustParseAddr(text))
		}
	})
}

func (w *hostWorld) wantDialled(want ...string) {
	w.t.Helper()
	w.k.mu.Lock()
	defer w.k.mu.Unlock()
	if !slices.Equal(w.dialled, want) {
		w.t.Errorf("the proxy has dialled %q, want %q", w.dialled, want)
	}
}

func (w *hostWorld) clientOf(name string) *tls.Conn { return w.clientOn(w.dial(), name) }

func (w *hostWorld) clientOn(c net.Conn, name string) *tls.Conn {
	cfg := w.as(web)
	cfg.ServerName = name
	return tls.Client(c, cfg)
}

// notifyingConn calls written after each write.
type notifyingConn struct {
	net.Conn
	written func()
}

func (c notifyingConn) Write(p []byte) (int, error) {
	defer c.written()
	return c.Conn.Write(p)
}

// callByName completes a TLS handshake with the program.
func (w *hostWorld) callByName(name string) (client, server net.Conn) {
	w.t.Helper()
	svid := w.ca.issue(db)
	// A permissive proxy waits only a second for the name, so the lock holds it up until the name has been sent.
	w.k.mu.Lock()
	release := sync.OnceFunc(w.k.mu.Unlock)
	defer release()
	c := w.clientOn(notifyingConn{w.dial(), release}, name)
	go c.Handshake()
	server = tls.Server(w.accepted(), &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{svid.Certificates[0].Raw}, PrivateKey: svid.PrivateKey}},
	})
	pass(w.t, server, c, "from end to end")
	return c, server
}

func TestHostByAddress(t *testing.T) {
	w := newHostWorld(t, "example.com:443", Limits{})
	w.point("192.0.2.1", "192.0.2.1")
	client, server := w.through(w.dial())
	w.point("192.0.2.2", "192.0.2.2")
	w.through(w.dial())
	w.awaitFlow(func(f identity.Flow) bool { return f.Reason == hostnames.ReasonHasAddress+"192.0.2.2" })
	w.through(w.dial()) // its record does not repeat the address
	w.SetStrict(true)
	pass(t, client, server, "open at the old address")
	record := must(identity.NormalizeTraffic(w.awaitPlain(identity.TrafficOutside, "example.com.", ""), time.Now()))
	if _, service := mesh.Ends(&record.Flow); record.Peer != "example.com." || service != "" {
		t.Errorf("the record has the peer %q and the Service %q, want only a host name", record.Peer, service)
	}

	w.point("192.0.2.3", "192.0.2.2")
	stranger := w.dial()
	stranger.Write([]byte("GET / HTTP/1.1\r\nHost: example.com\r\n\r\n"))
	wantBroken(t, stranger)
	w.awaitPlain(identity.TrafficOutside, "192.0.2.3", hostnames.ReasonOtherAddress)

	w.k.set("192.0.2.1:443", externalEndpoint(deny(web)))
	wantBroken(t, client, server)
	w.wantRefusal(nil)
	w.wantDialled("192.0.2.1", "192.0.2.2", "192.0.2.2")
}

func TestHostByServerName(t *testing.T) {
	w := newHostWorld(t, "*.example.com:443 other.test:80", Limits{})
	w.point("192.0.2.9", deadHost, "192.0.2.1")
	from := netip.MustParseAddrPort("192.0.2.100:1000")
	for to, want := range map[string]bool{"192.0.2.9:443": true, "192.0.2.9:444": false} {
		if err := w.Predial(t.Context(), from, netip.MustParseAddrPort(to)); (err == nil) != want {
			t.Errorf("the connect to %s gives %v, want success: %t", to, err, want)
		}
	}
	w.callByName("A.example.com")
	w.awaitPlain(identity.TrafficOutside, "a.example.com.", "")

	wantBroken(t, w.clientOf("other.test"), w.clientOf(""), w.clientOf("*.example.com"))
	w.awaitPlain(identity.TrafficOutside, "other.test.", reasonOutside)
	w.point("192.0.2.9", deadHost)
	wantBroken(t, w.clientOf("a.example.com"))
	w.point("192.0.2.9")
	wantBroken(t, w.clientOf("a.example.com"))
	w.awaitPlain(identity.TrafficOutside, "a.example.com.", hostnames.ReasonNoAddress)
	w.wantDialled("192.0.2.1")
}

func TestHostServerNameHasADeadline(t *testing.T) {
	w := newHostWorld(t, "*.example.com:443", Limits{DialTimeout: 50 * time.Millisecond})
	w.point("192.0.2.1", "192.0.2.1")
	for _, sent := range []string{"", "\x16\x03\x01"} {
		// A reset is reported only once. On a busy machine, the dial or the write gets it before the read can.
		client, err := net.Dial("tcp", w.address)
		if err == nil {
			_, err = keep(t, client).Write([]byte(sent))
		}
		if err == nil {
			wantBroken(t, client)
		} else if !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("a client that sends %q got %v, want a reset", sent, err)
		}
	}
	w.wantDialled()
}

func TestHostsOfAPermissivePod(t *testing.T) {
	w := newHostWorld(t, "*.example.com:443", Limits{})
	w.SetMode(mesh.NamespaceMode{PermissiveEgress: true}) // The label changes nothing in a permissive namespace.
	w.point("192.0.2.1", "192.0.2.1")
	client, server := w.callByName("a.example.com")
	w.point("192.0.2.9", "192.0.2.1")
	rotated, rotatedServer := w.callByName("b.example.com")
	unlisted, _ := w.callByName("other.test")
	greeted, _ := w.through(w.dial())
	for peer, want := range map[string]bool{"a.example.com.": false, "b.example.com.": false, "other.test.": true} {
		if f := w.awaitPlain(identity.TrafficOutside, peer, ""); f.ShadowDenied != want {
			t.Errorf("strict mode would deny the call to %s: %t, want %t", peer, f.ShadowDenied, want)
		}
	}
	w.awaitFlow(func(f identity.Flow) bool {
		return f.Peer == "192.0.2.9" && f.ShadowDenied && f.Reason == hostnames.ReasonOtherAddress
	})
	w.point("192.0.2.9")
	unresolved, _ := w.callByName("c.example.com")
	w.wantDialled("192.0.2.1", "192.0.2.1", "192.0.2.9", "192.0.2.9", "192.0.2.9")
	w.SetStrict(true)
	wantBroken(t, unresolved, unlisted, greeted)
	pass(t, client, server, "still open")
	pass(t, rotated, rotatedServer, "still open")
}

// The servers speak first, as MySQL does, so only the address tells them apart.
func TestTwoHostsOnOnePort(t *testing.T) {
	w := newHostWorld(t, "a.example.com:443 b.example.com:443", Limits{})
	hosts := map[string]string{"a.example.com.": "2001:db8::1", "b.example.com.": "2001:db8::2"}
	w.k.edit(func() { w.fixed = hosts })
	for _, name := range []string{"b.example.com.", "a.example.com."} {
		w.point("[" + hosts[name] + "]")
		w.through(w.dial())
		w.awaitFlow(func(f identity.Flow) bool {
			return f.Peer == name && f.Reason == hostnames.ReasonHasAddress+hosts[name]
		})
	}
	w.point("[2001:db8::3]")
	wantBroken(t, w.clientOf(""))
	w.wantDialled("[2001:db8::2]", "[2001:db8::1]")
}

// A program with its own resolver may know a private endpoint, while the pod has no route to the public one.
func TestPermissivePodFallsBackToItsAddress(t *testing.T) {
	w := newHostWorld(t, "*.example.com:443", Limits{})
	w.SetStrict(false)
	w.point("192.0.2.9", deadHost)
	client, _ := w.callByName("a.example.com")
	if f := w.awaitPlain(identity.TrafficOutside, "a.example.com.", ""); !f.ShadowDenied {
		t.Error("the record does not say that the call would fail in strict mode")
	}
	w.SetStrict(true)
	wantBroken(t, client, w.clientOf("a.example.com"))
	w.wantDialled("192.0.2.9")
}
