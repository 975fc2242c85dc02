package proxy

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

const (
	web, db, other = "spiffe://example.org/web", "spiffe://example.org/db", "spiffe://example.org/other"
	patience       = 30 * time.Second // after which a test that hangs fails
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

type authority struct {
	domain spiffeid.TrustDomain
	cert   *x509.Certificate
	key    *ecdsa.PrivateKey
}

func newAuthority(domain string) *authority {
	a := &authority{domain: spiffeid.RequireTrustDomainFromString(domain)}
	a.key = must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	c := &x509.Certificate{
		Subject: pkix.Name{CommonName: rand.Text()}, IsCA: true, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageCertSign, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(1, 0, 0),
	}
	a.cert = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, c, c, a.key.Public(), a.key))))
	return a
}

func (a *authority) issue(id string, edits ...func(*x509.Certificate)) *x509svid.SVID {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	c := &x509.Certificate{
		URIs: []*url.URL{must(url.Parse(id))}, KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(4 * time.Hour),
	}
	for _, edit := range edits {
		edit(c)
	}
	c = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, c, a.cert, key.Public(), a.key))))
	return &x509svid.SVID{ID: spiffeid.RequireFromString(id), Certificates: []*x509.Certificate{c}, PrivateKey: key}
}

func lasting(d time.Duration) func(*x509.Certificate) {
	return func(c *x509.Certificate) { c.NotAfter = time.Now().Add(d) }
}

func bundles(all ...*authority) *x509bundle.Set {
	set := x509bundle.NewSet()
	for _, a := range all {
		if !set.Has(a.domain) {
			set.Add(x509bundle.New(a.domain))
		}
		must(set.GetX509BundleForTrustDomain(a.domain)).AddX509Authority(a.cert)
	}
	return set
}

func rule(action identity.Action, from string, http ...string) *identity.Intention {
	r := &identity.Intention{ID: string(action), From: must(identity.ParsePattern(from)), To: db, Action: action}
	for _, m := range http {
		r.HTTP = append(r.HTTP, must(identity.ParseHTTPMatch(m)))
	}
	return r
}

func allow(from string, http ...string) *identity.Intention {
	return rule(identity.Allow, from, http...)
}
func deny(from string, http ...string) *identity.Intention { return rule(identity.Deny, from, http...) }

// running is a proxy under test.
type running struct {
	*Proxy
	t       *testing.T
	address string
	stop    context.CancelFunc
	done    chan struct{}
	ahead   atomic.Int64 // how far its clock is
	taken   []identity.Traffic

	logMu sync.Mutex
	log   bytes.Buffer
}

func (r *running) Write(p []byte) (int, error) {
	r.logMu.Lock()
	defer r.logMu.Unlock()
	return r.log.Write(p)
}

func (r *running) logged(text string) int {
	r.logMu.Lock()
	defer r.logMu.Unlock()
	return strings.Count(r.log.String(), text)
}

func listen(t *testing.T) *net.TCPListener {
	l := must(net.Listen("tcp", "127.0.0.1:0")).(*net.TCPListener)
	t.Cleanup(func() { l.Close() })
	return l
}

func start(t *testing.T, l net.Listener, cfg Config) *running {
	r := &running{t: t, address: l.Addr().String(), done: make(chan struct{})}
	cfg.Log = slog.New(slog.NewTextHandler(r, nil))
	if cfg.Now == nil {
		cfg.Now = func() time.Time { return time.Now().Add(time.Duration(r.ahead.Load())) }
	}
	r.Proxy = must(New(cfg))
	var ctx context.Context
	ctx, r.stop = context.WithCancel(context.Background())
	go func() {
		defer close(r.done)
		if err := r.Run(ctx); err != nil {
			t.Error(err)
		}
	}()
	t.Cleanup(func() {
		r.Close()
		receive(t, r.done)
		if len(r.conns)+len(r.bySource)+r.pending.count+len(r.pending.byOrigin) > 0 || r.logged("panic") > 0 {
			t.Error("the proxy has left connections behind, or has panicked")
		}
		if t.Failed() {
			r.logMu.Lock()
			defer r.logMu.Unlock()
			t.Log(r.log.String())
		}
	})
	return r
}

func receive[T any](t *testing.T, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(patience):
		t.Fatal("nothing came")
		panic("unreachable")
	}
}

// awaitFlow waits for a count whose flow matches.
func (r *running) awaitFlow(match func(identity.Flow) bool) identity.Traffic {
	r.t.Helper()
	for {
		r.taken = append(r.taken, r.TakeTraffic()...)
		for _, t := range r.taken {
			if match(t.Flow) {
				return t
			}
		}
		select {
		case <-r.TrafficWake():
		case <-time.After(patience):
			r.t.Fatalf("no such flow among %+v", r.taken)
		}
	}
}

func (r *running) awaitDenial(kind identity.TrafficKind, reason string) identity.Traffic {
	r.t.Helper()
	return r.awaitFlow(func(f identity.Flow) bool { return f.Denied && f.Kind == kind && f.Reason == reason })
}

func (r *running) statsOf(peer string) ServiceStats {
	for _, s := range r.Stats() {
		if s.Peer == peer {
			return s
		}
	}
	return ServiceStats{}
}

// dial connects without TLS.
func (r *running) dial() *net.TCPConn { return r.dialFrom("127.0.0.1") }

func (r *running) dialFrom(ip string) *net.TCPConn {
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}
	return keep(r.t, must(d.Dial("tcp", r.address)))
}

// wantRefusal connects, by TLS if cfg is set, and expects an error. A reset can come before the dial has returned.
func (r *running) wantRefusal(cfg *tls.Config) {
	r.t.Helper()
	c, err := net.Dial("tcp", r.address)
	if err != nil {
		return
	}
	if keep(r.t, c); cfg != nil {
		c = tls.Client(c, cfg)
	}
	wantBroken(r.t, c)
}

func keep(t *testing.T, c net.Conn) *net.TCPConn {
	c.SetDeadline(time.Now().Add(patience))
	t.Cleanup(func() { c.Close() })
	return c.(*net.TCPConn)
}

// world is an inbound proxy named db, which lets web in, and the listener of its program.
type world struct {
	*running
	ca      *authority
	program *net.TCPListener
}

func newWorld(t *testing.T, edits ...func(*Config)) *world {
	w := &world{ca: newAuthority("example.org"), program: listen(t)}
	l := listen(t)
	cfg := Config{Inbound: []Inbound{{Listener: l, Target: w.program.Addr().String()}}}
	for _, edit := range edits {
		edit(&cfg)
	}
	w.running = start(t, l, cfg)
	w.SetIdentity(w.ca.issue(db), bundles(w.ca))
	w.setRules(allow(web))
	return w
}

func (w *world) setRules(rules ...*identity.Intention) { w.setRulesFor(3*time.Hour, rules...) }

func (w *world) setRulesFor(d time.Duration, rules ...*identity.Intention) {
	w.SetRules(spiffeid.RequireFromString(db), intention.NewSet(rules), time.Now().Add(d))
}

// caller starts an outbound proxy named web that expects the name at the world's address.
func (w *world) caller(expect string) *running { return w.callerOf(w.address, expect, Limits{}) }

func (w *world) callerOf(target, expect string, limits Limits) *running {
	l := listen(w.t)
	out := Outbound{Listener: l, Target: target, ID: spiffeid.RequireFromString(expect)}
	r := start(w.t, l, Config{Outbound: []Outbound{out}, Limits: limits})
	r.SetIdentity(w.ca.issue(web), bundles(w.ca))
	return r
}

func (w *world) tlsWith(svid *x509svid.SVID) *tls.Config {
	return tlsconfig.MTLSClientConfig(svid, bundles(w.ca), tlsconfig.AuthorizeAny())
}

func (w *world) as(id string) *tls.Config { return w.tlsWith(w.ca.issue(id)) }

func (w *world) dialTLS(cfg *tls.Config) *tls.Conn {
	w.t.Helper()
	c := tls.Client(w.dial(), cfg)
	if err := c.Handshake(); err != nil {
		w.t.Fatal(err)
	}
	return c
}

// accepted returns the program's next connection.
func (w *world) accepted() *net.TCPConn {
	w.program.SetDeadline(time.Now().Add(patience))
	return keep(w.t, must(w.program.Accept()))
}

// through shows that the program's next connection is the client's, and that the program can speak first.
func (w *world) through(client net.Conn) (_ net.Conn, program *net.TCPConn) {
	w.t.Helper()
	program = w.accepted()
	pass(w.t, program, client, "INFO")
	pass(w.t, client, program, "CONNECT")
	return client, program
}

func pass(t *testing.T, from io.Writer, to io.Reader, text string) {
	t.Helper()
	fmt.Fprint(from, text)
	wantText(t, to, text)
}

func wantText(t *testing.T, r io.Reader, text string) {
	t.Helper()
	got := make([]byte, len(text))
	if _, err := io.ReadFull(r, got); err != nil || string(got) != text {
		t.Fatalf("read %.200q, %v; want %.200q", got, err, text)
	}
}

func wantEOF(t *testing.T, r io.Reader) {
	t.Helper()
	if rest, err := io.ReadAll(r); err != nil || len(rest) > 0 {
		t.Fatalf("read %q, %v; want a clean end", rest, err)
	}
}

func wantBroken(t *testing.T, all ...io.Reader) {
	t.Helper()
	for i, r := range all {
		rest, err := io.ReadAll(r)
		if err == nil || errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, context.DeadlineExceeded) ||
			len(rest) > 0 {
			t.Fatalf("reader %d got %q, %v; want a broken connection", i, rest, err)
		}
	}
}
