package server_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestDownstreamSign(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.DownstreamEntry(t, "/below")
	c := downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, "/below")))
	key, pub := servertest.NewKey(t)
	res, err := c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
	if err != nil {
		t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(res.Certificate)
	if err != nil {
		t.Fatal(err)
	}
	if !key.PublicKey.Equal(cert.PublicKey) || !cert.IsCA || cert.MaxPathLen != 1 ||
		len(cert.PermittedURIDomains) != 0 {
		t.Errorf("it is not an unconstrained authority for the key: %+v", cert)
	}
	if len(res.Chain) != 0 || len(res.Bundle.X509Authorities) != 1 || res.Bundle.TrustDomain != "example.org" {
		t.Errorf("chain of %d, %d roots", len(res.Chain), len(res.Bundle.X509Authorities))
	}
	if d := time.Until(cert.NotAfter).Round(time.Hour); d != ca.DefaultDownstreamTTL {
		t.Errorf("it lasts %v", d)
	}
	for ttl, want := range map[int64]time.Duration{
		3600: time.Hour, 1 << 40: ca.MaxDownstreamTTL, 1<<63 - 1: ca.MaxDownstreamTTL,
	} {
		res, err := c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub, TtlSeconds: ttl})
		if err != nil {
			t.Fatal(err)
		}
		if cert, err = x509.ParseCertificate(res.Certificate); err != nil ||
			time.Until(cert.NotAfter).Round(time.Minute) != want {
			t.Errorf("TTL of %d s: %v, %v", ttl, cert.NotAfter, err)
		}
	}
	// It ends with its entry.
	w.DownstreamEntry(t, "/short", func(e *adminv1.Entry) {
		e.ExpiresAt = timestamppb.New(time.Now().Add(10 * time.Minute))
	})
	short := downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, "/short")))
	if res, err = short.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub}); err != nil {
		t.Fatal(err)
	}
	if cert, err = x509.ParseCertificate(res.Certificate); err != nil || time.Until(cert.NotAfter) > 10*time.Minute {
		t.Errorf("until %v, %v", cert.NotAfter, err)
	}
}

func TestDownstreamSignRefuses(t *testing.T) {
	w := world.NewUpperCluster(t)
	entry := w.DownstreamEntry(t, "/below")
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:x"}, SpiffeId: "spiffe://example.org/web"})
	w.DownstreamEntry(t, "/ended", func(e *adminv1.Entry) {
		e.ExpiresAt = timestamppb.New(time.Now().Add(30 * time.Minute))
	})
	_, pub := servertest.NewKey(t)
	der := func(key any) []byte {
		out, err := x509.MarshalPKIXPublicKey(key)
		if err != nil {
			t.Fatal(err)
		}
		return out
	}
	_, agentCert := w.Agent(t, "a1", "")
	for name, row := range map[string]struct {
		conn *grpc.ClientConn
		code codes.Code
	}{
		"an ordinary workload": {w.Dial(t, w.Certificate(t, "/web")), codes.PermissionDenied},
		"no entry at all":      {w.Dial(t, w.Certificate(t, "/other")), codes.PermissionDenied},
		"an ID that starts so": {w.Dial(t, w.Certificate(t, "/below/x")), codes.PermissionDenied},
		"an agent":             {w.Dial(t, agentCert), codes.PermissionDenied},
		"a member":             {w.Dial(t, w.Certificate(t, "/countersign/member/m1")), codes.PermissionDenied},
		"a guest":              {w.Dial(t, nil), codes.PermissionDenied},
	} {
		c := downstreamv1.NewDownstreamClient(row.conn)
		_, err := c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
		if status.Code(err) != row.code {
			t.Errorf("Sign by %s: %v", name, err)
		}
		stream, err := c.Sync(servertest.Context(t))
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != row.code {
			t.Errorf("Sync by %s: %v", name, err)
		}
	}
	ended := downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, "/ended")))
	c := downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, "/below")))
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	p521, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	for name, req := range map[string]*downstreamv1.SignRequest{
		"no key":          {},
		"garbage":         {PublicKey: []byte("<html>")},
		"a large key":     {PublicKey: bytes.Repeat([]byte{1}, 10000)},
		"RSA":             {PublicKey: der(rsaKey.Public())},
		"P-521":           {PublicKey: der(p521.Public())},
		"a negative TTL":  {PublicKey: pub, TtlSeconds: -1},
		"a very negative": {PublicKey: pub, TtlSeconds: -1 << 62},
		"a short TTL":     {PublicKey: pub, TtlSeconds: 1},
	} {
		if _, err := c.Sign(servertest.Context(t), req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: %v", name, err)
		}
	}
	w.Ahead.Store(int64(31 * time.Minute))
	_, err = ended.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
	servertest.WantCode(t, err, codes.PermissionDenied)
	// The SVID of the connection has expired.
	w.Ahead.Store(int64(2 * time.Hour))
	_, err = c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
	servertest.WantCode(t, err, codes.Unauthenticated)
	w.Ahead.Store(0)
	// Neither entry nor authority: no more.
	if err := w.State.DeleteEntry(context.Background(), entry.Id); err != nil {
		t.Fatal(err)
	}
	_, err = c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
	servertest.WantCode(t, err, codes.PermissionDenied)
}

func TestSVIDsFromBeforeGetNoAuthority(t *testing.T) {
	w := world.NewUpperCluster(t)
	early := w.Certificate(t, "/below")
	w.DownstreamEntry(t, "/below")
	_, pub := servertest.NewKey(t)
	_, err := downstreamv1.NewDownstreamClient(w.Dial(t, early)).
		Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
	servertest.WantCode(t, err, codes.PermissionDenied, "Get a new SVID")
}

func TestDownstreamIsRateLimited(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.DownstreamEntry(t, "/below")
	w.DownstreamEntry(t, "/other")
	_, pub := servertest.NewKey(t)
	c := downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, "/below")))
	var err error
	for i := 0; i < 100 && err == nil; i++ {
		_, err = c.Sign(servertest.Context(t), &downstreamv1.SignRequest{PublicKey: pub})
	}
	servertest.WantCode(t, err, codes.ResourceExhausted)
	_, err = downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, "/other"))).Sign(servertest.Context(t),
		&downstreamv1.SignRequest{PublicKey: pub})
	if err != nil {
		t.Errorf("another cluster suffers: %v", err)
	}
}

type below struct {
	t      *testing.T
	stream grpc.BidiStreamingClient[downstreamv1.Keys, workloadv1.Bundle]
}

func downstreamOf(t *testing.T, w *world.World, path string) *below {
	t.Helper()
	return belowOn(t, w.Dial(t, w.Certificate(t, path)))
}

func belowOn(t *testing.T, conn *grpc.ClientConn) *below {
	t.Helper()
	stream, err := downstreamv1.NewDownstreamClient(conn).Sync(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	return &below{t, stream}
}

func (b *below) send(keys ...*downstreamv1.Keys_Key) {
	b.t.Helper()
	if err := b.stream.Send(&downstreamv1.Keys{Keys: keys}); err != nil {
		b.t.Fatal(err)
	}
}

// until takes bundles until one satisfies ok.
func (b *below) until(ok func(keys map[string]bool) bool) {
	b.t.Helper()
	for {
		m, err := b.stream.Recv()
		if err != nil {
			b.t.Fatal(err)
		}
		keys := map[string]bool{}
		for _, k := range m.JwtAuthorities {
			keys[k.Kid] = true
		}
		if ok(keys) {
			return
		}
	}
}

// end is how the stream ends.
func (b *below) end() error {
	for {
		if _, err := b.stream.Recv(); err != nil {
			return err
		}
	}
}

func jwtKey(t *testing.T, kid string, ttl time.Duration) *downstreamv1.Keys_Key {
	_, pub := servertest.NewKey(t)
	return &downstreamv1.Keys_Key{Kid: kid, PublicKey: pub, NotAfter: timestamppb.New(time.Now().Add(ttl))}
}

func TestDownstreamSync(t *testing.T) {
	t.Parallel()
	w := world.NewUpperCluster(t)
	entry := w.DownstreamEntry(t, "/below")
	b := downstreamOf(t, w, "/below")
	b.until(func(keys map[string]bool) bool { return len(keys) == 1 }) // ours, at once
	b.send(jwtKey(t, "one", time.Hour), jwtKey(t, "past", -time.Hour), jwtKey(t, "long", 1000*24*time.Hour))
	b.until(func(keys map[string]bool) bool { return len(keys) == 3 && keys["one"] && keys["long"] && !keys["past"] })
	for _, f := range w.State.Foreign() {
		for _, k := range f.JWT {
			if k.NotAfter.After(time.Now().Add(authority.MaxForeignKeyLife)) ||
				f.Source != "spiffe://example.org/below" {
				t.Errorf("%s of %s until %v", k.ID, f.Source, k.NotAfter)
			}
		}
	}
	// Each message replaces all keys.
	b.send(jwtKey(t, "two", time.Hour))
	b.until(func(keys map[string]bool) bool { return len(keys) == 2 && keys["two"] })
	// Deleting the entry ends the stream. The keys stay until they expire, because their tokens are still valid.
	if err := w.State.DeleteEntry(context.Background(), entry.Id); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, b.end(), codes.PermissionDenied)
	if w.State.Bundle().JWT["two"] == nil {
		t.Error("the keys went with the entry")
	}
}

// Keys outlive their entry by the longest token lifetime at most.
func TestKeysBelowEndAfterTheirEntry(t *testing.T) {
	t.Parallel()
	w := world.NewUpperCluster(t)
	entry := w.DownstreamEntry(t, "/below")
	b := downstreamOf(t, w, "/below")
	b.send(jwtKey(t, "long", 300*24*time.Hour), jwtKey(t, "short", time.Hour))
	b.until(func(keys map[string]bool) bool { return keys["long"] && keys["short"] })
	if err := w.State.DeleteEntry(context.Background(), entry.Id); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, b.end(), codes.PermissionDenied)
	servertest.Eventually(t, "the long one ends soon", func() bool {
		if err := w.Services.Authority.ShortenKeysBelow(context.Background()); err != nil {
			t.Fatal(err)
		}
		for _, k := range w.State.Foreign()[0].JWT {
			if k.NotAfter.After(time.Now().Add(identity.MaxJWTTL)) {
				return false
			}
		}
		return len(w.State.Foreign()[0].JWT) == 2
	})
	for _, k := range w.State.Foreign()[0].JWT {
		if k.ID == "short" && k.NotAfter.After(time.Now().Add(time.Hour)) {
			t.Errorf("%s got more time: %v", k.ID, k.NotAfter)
		}
	}
}

// A template, or an entry for other workloads, does not lead to the ID of a cluster below.
func TestOnlyDownstreamEntriesGiveTheirIDs(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.RegisterCluster(t)
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:shop"}, SpiffeId: "spiffe://example.org/{k8s:ns}/{k8s:sa}",
	})
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:ca"}, SpiffeId: "spiffe://example.org/shop/web"})
	sel := func(ns string) []identity.Selector {
		return []identity.Selector{"k8s:cluster:" + world.Cluster, identity.Selector("k8s:ns:" + ns), "k8s:sa:web"}
	}
	for _, ns := range []string{"shop", "ca"} {
		if g, _, err := w.Services.Issuance.Entitled(sel(ns), time.Now()); err != nil || len(g) != 1 ||
			g[0].ID.Path() != "/shop/web" {
			t.Fatalf("%s: %v, %v", ns, g, err)
		}
	}
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:below"}, SpiffeId: "spiffe://example.org/shop/web",
		Downstream: true,
	})
	for _, ns := range []string{"shop", "ca"} {
		if g, _, err := w.Services.Issuance.Entitled(sel(ns), time.Now()); err == nil || len(g) != 0 {
			t.Errorf("%s: %v", ns, g)
		}
	}
	if g, _, err := w.Services.Issuance.Entitled(sel("below"), time.Now()); err != nil || len(g) != 1 {
		t.Errorf("the downstream entry itself: %v, %v", g, err)
	}
}

func TestDownstreamSyncEndsWithItsSVID(t *testing.T) {
	t.Parallel()
	w := world.NewUpperCluster(t)
	w.DownstreamEntry(t, "/below")
	b := downstreamOf(t, w, "/below")
	b.until(func(map[string]bool) bool { return true })
	w.Ahead.Store(int64(2 * time.Hour))
	servertest.WantCode(t, b.end(), codes.Unauthenticated)
}

func TestDownstreamSyncRefuses(t *testing.T) {
	w := world.NewUpperCluster(t)
	var own string
	for kid := range w.State.Bundle().JWT {
		own = kid
	}
	many := make([]*downstreamv1.Keys_Key, 1000)
	for i := range many {
		many[i] = jwtKey(t, fmt.Sprint(i), time.Hour)
	}
	weak := jwtKey(t, "weak", time.Hour)
	weak.PublicKey = weak.PublicKey[:20]
	endless := jwtKey(t, "endless", time.Hour)
	endless.NotAfter = nil
	odd := jwtKey(t, "odd", time.Hour)
	odd.NotAfter = &timestamppb.Timestamp{Seconds: 1 << 60}
	n := 0
	for name, row := range map[string]struct {
		keys []*downstreamv1.Keys_Key
		code codes.Code
	}{
		"1000 keys":     {many, codes.InvalidArgument},
		"a broken key":  {[]*downstreamv1.Keys_Key{weak}, codes.InvalidArgument},
		"no end":        {[]*downstreamv1.Keys_Key{endless}, codes.InvalidArgument},
		"a strange end": {[]*downstreamv1.Keys_Key{odd}, codes.InvalidArgument},
		"no ID":         {[]*downstreamv1.Keys_Key{jwtKey(t, "", time.Hour)}, codes.InvalidArgument},
		"a long ID": {
			[]*downstreamv1.Keys_Key{jwtKey(t, strings.Repeat("a", 1000), time.Hour)}, codes.InvalidArgument,
		},
		"a control in it": {[]*downstreamv1.Keys_Key{jwtKey(t, "a\nb", time.Hour)}, codes.InvalidArgument},
		"an ID twice": {
			[]*downstreamv1.Keys_Key{jwtKey(t, "a", time.Hour), jwtKey(t, "a", time.Hour)}, codes.InvalidArgument,
		},
		"the ID of our key": {[]*downstreamv1.Keys_Key{jwtKey(t, own, time.Hour)}, codes.AlreadyExists},
		"nothing in a key":  {[]*downstreamv1.Keys_Key{{}}, codes.InvalidArgument},
	} {
		n++
		path := fmt.Sprintf("/below-%d", n) // each its own allowance
		w.DownstreamEntry(t, path)
		b := downstreamOf(t, w, path)
		before := w.State.Bundle()
		b.send(row.keys...)
		if err := b.end(); status.Code(err) != row.code {
			t.Errorf("%s: %v", name, err)
		}
		if w.State.Bundle() != before {
			t.Errorf("%s: the bundle changed", name)
		}
	}
}

func TestDownstreamStreamsAreBounded(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.DownstreamEntry(t, "/below")
	conn := w.Dial(t, w.Certificate(t, "/below"))
	var streams []*below
	for range authority.MaxDownstreamStreams {
		b := belowOn(t, conn)
		b.until(func(map[string]bool) bool { return true })
		streams = append(streams, b)
	}
	servertest.WantCode(t, belowOn(t, conn).end(), codes.ResourceExhausted)
	// All end when the member stops.
	w.Stop()
	for _, b := range streams {
		if err := b.end(); status.Code(err) != codes.Unavailable {
			t.Fatalf("it ends by %v", err)
		}
	}
}

func TestDownstreamLearnsHowLongAKeyMustBePublished(t *testing.T) {
	t.Parallel()
	for _, want := range []time.Duration{0, time.Hour} {
		w := world.NewUpperCluster(t, func(c *server.Config) {
			c.Authority.PublishAhead = func(identity.AuthorityKind) time.Duration { return want }
		})
		w.DownstreamEntry(t, "/below")
		b, err := downstreamOf(t, w, "/below").stream.Recv()
		if got := b.GetJwtPublishAheadMs(); err != nil || got != want.Milliseconds() {
			t.Errorf("got %d ms and the error %v, want %v", got, err, want)
		}
	}
}
