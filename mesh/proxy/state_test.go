package proxy

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

func TestRefusedClients(t *testing.T) {
	w := newWorld(t)
	partner := newAuthority("partner.org")
	w.SetIdentity(w.ca.issue(db), bundles(w.ca, partner))
	otherPort := allow(other)
	otherPort.Ports = []uint16{portOf(w.address)} // the listener's port is not the program's
	w.setRules(allow(web), allow("spiffe://partner.org"), allow("spiffe://unknown.org"), otherPort)
	old, anonymous, stolen := w.as(web), w.as(web), w.ca.issue(web)
	old.MaxVersion, anonymous.GetClientCertificate = tls.VersionTLS12, nil
	w.through(w.dialTLS(w.tlsWith(stolen))) // the chain is now in the cache
	stolen.PrivateKey = w.ca.issue(other).PrivateKey
	edited := func(edit func(*x509.Certificate)) *tls.Config { return w.tlsWith(w.ca.issue(web, edit)) }
	for _, c := range []struct {
		name         string
		cfg          *tls.Config
		from, reason string
	}{
		{"no rule", w.as(other), other, intention.ReasonNoRule},
		{"TLS 1.2", old, "", reasonHandshake},
		{"no certificate", anonymous, "", reasonHandshake},
		{"another's certificate", w.tlsWith(stolen), "", reasonHandshake},
		{"unknown root", w.tlsWith(newAuthority("example.org").issue(web)), "", reasonBadSVID},
		{"not federated", w.as("spiffe://unknown.org/web"), "", reasonNotFederated},
		{"a partner signs our name", w.tlsWith(partner.issue(web)), "", reasonBadSVID},
		{"no path", w.as("spiffe://example.org"), "", reasonBadSVID},
		{"expired", edited(lasting(-time.Minute)), "", reasonBadSVID},
		{"a CA", edited(func(c *x509.Certificate) { c.IsCA = true }), "", reasonBadSVID},
		{"two names", edited(func(c *x509.Certificate) { c.URIs = append(c.URIs, c.URIs...) }), "", reasonBadSVID},
		{"huge", edited(func(c *x509.Certificate) { c.SubjectKeyId = make([]byte, 70<<10) }), "", reasonHandshake},
	} {
		w.taken = nil
		w.wantRefusal(c.cfg)
		if got := w.awaitDenial(identity.TrafficConnection, c.reason); got.From != c.from || got.Address == "" {
			t.Errorf("%s: %+v", c.name, got)
		}
	}
	plain := w.dial()
	fmt.Fprint(plain, "GET / HTTP/1.1\r\n\r\n")
	wantBroken(t, plain)
	w.awaitDenial(identity.TrafficConnection, reasonPlaintext)
	if s := w.statsOf(""); s.Plaintext != 1 || s.HandshakeFailures != 11 || w.statsOf(other).DeniedConnections != 1 {
		t.Errorf("stats: %+v", w.Stats())
	}
	// This is the program's next connection, so it was dialled for none of the above.
	w.through(w.dialTLS(w.tlsWith(partner.issue("spiffe://partner.org/web"))))
}

func TestOutboundSaysWhy(t *testing.T) {
	w := newWorld(t)
	wrong, stranger, denied := w.caller(other), w.caller(db), w.caller(db)
	foreign := newAuthority("partner.org")
	stranger.SetIdentity(foreign.issue("spiffe://partner.org/web"), bundles(w.ca, foreign))
	denied.SetIdentity(w.ca.issue(other), bundles(w.ca))
	for out, want := range map[*running]string{
		wrong:    "presented the SPIFFE ID " + db + ", expected " + other,
		stranger: "federates", denied: "explain --from " + other,
	} {
		if out.wantRefusal(nil); out.logged(want) != 1 {
			t.Errorf("want %q in the log", want)
		}
	}
	if s := w.statsOf(web); s.Peer != "" {
		t.Errorf("the wrong destination has learned the caller's name: %+v", s)
	}
}

func TestProxyWithoutThePeersBundleSaysHowToFederate(t *testing.T) {
	const hint = "entry update ID --federates-with"
	w := newWorld(t)
	w.wantRefusal(w.tlsWith(newAuthority("example.org").issue(web)))
	if w.logged(hint) != 0 {
		t.Error("an unknown root of our own trust domain gets the hint")
	}
	caller, partner := w.caller(db), newAuthority("partner.org")
	caller.SetIdentity(partner.issue("spiffe://partner.org/web"), bundles(partner))
	caller.wantRefusal(nil)
	if caller.logged(hint) != 1 {
		t.Error("a caller that does not federate gives no hint")
	}
	conn := w.dial()
	wantBroken(t, tls.Client(conn, w.as("spiffe://partner.org/web")))
	io.Copy(io.Discard, conn) // the proxy logs after its alert, and before it resets the connection
	if w.logged(hint) != 1 {
		t.Error("a destination that does not federate gives no hint")
	}
}

func TestALPN(t *testing.T) {
	for _, c := range []struct{ protocol, offer, want string }{
		{"auto", "h2 http/1.1", "http/1.1"}, {"auto", "grpc-exp h2", "h2"}, {"auto", "postgresql", "postgresql"},
		{"auto", "", ""}, {"tcp", "h2", ""}, {"http2", "http/1.1 h2", "h2"}, {"http1", "h2", "refused"},
		{"auto", "istio-peer-exchange istio", "istio"}, {"auto", "istio-peer-exchange h2", "h2"},
		{"auto", "istio-peer-exchange", ""}, {"http1", "istio-peer-exchange", ""},
	} {
		w := newWorld(t, func(cfg *Config) { cfg.Inbound[0].Protocol = must(ParseProtocol(c.protocol)) })
		cfg := w.as(web)
		if cfg.NextProtos = strings.Fields(c.offer); c.want == "refused" {
			w.wantRefusal(cfg)
		} else if got := w.dialTLS(cfg).ConnectionState().NegotiatedProtocol; got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestRotationDropsNothing(t *testing.T) {
	w := newWorld(t)
	out, next := w.caller(db), newAuthority("example.org")
	client, program := w.through(out.dial())
	for _, trusted := range [][]*authority{{w.ca, next}, {next, w.ca}, {next}} {
		for p, name := range map[*running]string{w.running: db, out: web} {
			p.SetIdentity(trusted[0].issue(name, lasting(9*time.Hour)), bundles(trusted...))
			w.through(out.dial())
		}
	}
	w.ahead.Store(int64(5 * time.Hour)) // the first SVIDs have ended
	w.setRulesFor(9*time.Hour, allow(web))
	pass(t, client, program, "still here")
}

func TestChangesCloseConnections(t *testing.T) {
	const guest, soon = "spiffe://partner.org/web", 30 * time.Millisecond
	partner := newAuthority("partner.org")
	for _, c := range []struct {
		name, reason, notReady string
		change                 func(*world)
	}{
		{"deny", intention.ReasonDenied, "", func(w *world) { w.setRules(allow(guest), deny("spiffe://partner.org")) }},
		{"allow deleted", intention.ReasonNoRule, "", func(w *world) { w.setRules() }},
		{"allow expires", intention.ReasonNoRule, "", func(w *world) {
			r := allow(guest)
			r.ExpiresAt = time.Now().Add(soon)
			w.setRules(r)
		}},
		{"HTTP rule", reasonNeedsHTTP, "", func(w *world) { w.setRules(allow(guest), deny(guest, "/admin")) }},
		{"rules end", reasonNoRules, "intentions expired", func(w *world) { w.setRulesFor(soon, allow(guest)) }},
		{"SVID ends", reasonNoIdentity, "SVID expired", func(w *world) {
			svid := w.ca.issue(db)
			svid.Certificates[0].NotAfter = time.Now().Add(soon)
			w.SetIdentity(svid, bundles(w.ca, partner))
		}},
		{"clock jumps", reasonNoIdentity, "SVID expired", func(w *world) {
			w.ahead.Store(int64(5 * time.Hour))
			w.alarm.set(time.Now()) // as the kernel does
		}},
		{"SVID withdrawn", reasonNoIdentity, "no SVID", func(w *world) { w.SetIdentity(nil, nil) }},
		{"renamed", reasonNoIdentity, "intentions have not arrived", func(w *world) {
			w.SetIdentity(w.ca.issue(other), bundles(w.ca, partner))
		}},
		{"federation ends", reasonNotFederated, "", func(w *world) { w.SetIdentity(w.ca.issue(db), bundles(w.ca)) }},
		{"revoked", reasonRevoked, "", func(w *world) {
			w.SetRevoked([]string{hex.EncodeToString(partner.cert.SubjectKeyId)})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWorld(t, func(c *Config) { c.Limits.HeaderTimeout = soon })
			w.SetIdentity(w.ca.issue(db), bundles(w.ca, partner))
			w.setRules(allow(guest))
			cfg := w.tlsWith(partner.issue(guest))
			cfg.ClientSessionCache = tls.NewLRUClientSessionCache(1)
			w.through(w.dialTLS(cfg))
			client := w.dialTLS(cfg)
			_, program := w.through(client)
			if !client.ConnectionState().DidResume {
				t.Error("the session was not resumed")
			}
			c.change(w)
			wantBroken(t, client, program)
			w.awaitDenial(identity.TrafficCut, c.reason)
			if c.reason == reasonNeedsHTTP { // a silent client may still turn out to speak HTTP
				client = w.dialTLS(cfg)
				fmt.Fprint(client, "\x00")
				wantBroken(t, client)
			} else {
				w.wantRefusal(cfg) // despite its ticket
			}
			if err := w.Ready(); (err == nil) != (c.notReady == "") || !strings.Contains(fmt.Sprint(err), c.notReady) {
				t.Errorf("Ready: %v", err)
			}
		})
	}
}

func TestOutboundClosesToo(t *testing.T) {
	w := newWorld(t)
	for _, change := range []func(*running){
		func(r *running) { r.SetIdentity(nil, nil) },
		func(r *running) { r.SetRevoked([]string{hex.EncodeToString(w.ca.cert.SubjectKeyId)}) },
	} {
		out := w.caller(db)
		client, program := w.through(out.dial())
		change(out)
		wantBroken(t, client, program)
		out.wantRefusal(nil)
	}
}

func TestTicketAndCacheEndWithTheCertificate(t *testing.T) {
	w := newWorld(t)
	cfg := w.tlsWith(w.ca.issue(web, lasting(time.Hour)))
	cfg.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	w.through(w.dialTLS(cfg))
	w.ahead.Store(int64(2 * time.Hour))
	w.wantRefusal(cfg)
	w.through(w.dialTLS(w.as(web)))
}

// The kernel's timer must ring by itself: after a suspend, Go's deadline is late.
func TestAlarmFollowsTheWallClock(t *testing.T) {
	a := must(newAlarm())
	a.set(time.Now().Add(time.Millisecond))
	a.file.SetReadDeadline(time.Time{})
	rang := make(chan bool)
	go func() { rang <- a.wait() }()
	first := receive(t, rang)
	if a.close(); !first || a.wait() {
		t.Error("want true for the ring and false after the close")
	}
}

func TestDenyRacesWithAdmission(t *testing.T) {
	w := newWorld(t)
	cfg := w.as(web)
	for range 10 {
		w.setRules(allow(web))
		var clients sync.WaitGroup
		for range 8 {
			c := tls.Client(w.dial(), cfg)
			clients.Go(func() {
				if _, err := io.ReadAll(c); err == nil || err.(net.Error).Timeout() {
					t.Errorf("a connection has outlived the deny: %v", err)
				}
			})
		}
		w.awaitFlow(func(f identity.Flow) bool { return !f.Denied })
		w.setRules(allow(web), deny(web))
		clients.Wait()
		w.taken = w.TakeTraffic()[:0]
	}
}

func TestHundredThousandRules(t *testing.T) {
	w := newWorld(t)
	client, program := w.through(w.dialTLS(w.as(web)))
	rules := []*identity.Intention{allow(web)}
	for i := range 100_000 {
		rules = append(rules, &identity.Intention{From: identity.Pattern(fmt.Sprint(other, i)), To: db, Action: "deny"})
	}
	w.setRules(rules...)
	pass(t, client, program, "still here")
	w.wantRefusal(w.as(other + "99999"))
}

func TestServerTLS(t *testing.T) {
	w := newWorld(t)
	l := tls.NewListener(listen(t), w.ServerTLS(spiffeid.MatchID(spiffeid.RequireFromString(web))))
	check := func(cfg *tls.Config, ok bool) {
		t.Helper()
		go tls.Client(keep(t, must(net.Dial("tcp", l.Addr().String()))), cfg).Handshake()
		c := must(l.Accept()).(*tls.Conn)
		defer c.Close()
		if err := c.Handshake(); (err == nil) != ok {
			t.Errorf("handshake: %v", err)
		}
	}
	check(w.as(web), true)
	check(w.as(other), false)
	check(w.tlsWith(newAuthority("example.org").issue(web)), false)
	check(tlsconfig.TLSClientConfig(bundles(w.ca), tlsconfig.AuthorizeAny()), false)
	w.SetIdentity(nil, nil)
	check(w.as(web), false)
}

func TestStuckLogHoldsUpNoCut(t *testing.T) {
	w := newWorld(t)
	a, _ := w.through(w.dialTLS(w.as(web)))
	b, _ := w.through(w.dialTLS(w.as(web)))
	w.logMu.Lock()
	defer w.logMu.Unlock()
	go w.setRules()
	wantBroken(t, a, b)
}

func TestPeerGrace(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits.PeerGrace = time.Hour })
	short := w.ca.issue(web, lasting(time.Hour))
	client, program := w.through(w.dialTLS(w.tlsWith(short)))
	fresh, itsProgram := w.through(w.dialTLS(w.as(web)))
	pastTheEnd := func(d time.Duration) {
		w.ahead.Store(int64(time.Until(short.Certificates[0].NotAfter) + d))
		w.setRules(allow(web))
	}
	pastTheEnd(time.Minute)
	pass(t, client, program, "still here")
	pastTheEnd(time.Hour - 50*time.Millisecond)
	wantBroken(t, client, program)
	w.awaitDenial(identity.TrafficCut, reasonPeerEnded)
	pass(t, fresh, itsProgram, "still here")
}
