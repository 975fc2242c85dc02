package member

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
)

// When a plain entry becomes a downstream entry, only SVIDs issued afterwards can obtain a certificate authority.
func TestEntryBecomesDownstream(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	c := testConfig(t)
	m, _, _ := startMember(t, c, func(m *member) {
		m.hooks.now = func() time.Time { return wallClock().Add(time.Duration(ahead.Load())) }
	})
	admin, mint := m.adminClient(t), adminv1.NewMintClient(m.adminConn(t))
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	pub, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	const id = "spiffe://example.org/site-b"
	minted := func() downstreamv1.DownstreamClient {
		t.Helper()
		svid, err := mint.MintX509(t.Context(), &adminv1.MintX509Request{SpiffeId: id, PublicKey: pub})
		if err != nil {
			t.Fatal(err)
		}
		cert := tls.Certificate{Certificate: svid.Chain, PrivateKey: key}
		creds := credentials.NewTLS(&tls.Config{
			MinVersion: tls.VersionTLS13, InsecureSkipVerify: true, Certificates: []tls.Certificate{cert},
		})
		conn, err := grpc.NewClient("passthrough:///"+c.Listen, grpc.WithTransportCredentials(creds))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return downstreamv1.NewDownstreamClient(conn)
	}
	sign := func(c downstreamv1.DownstreamClient) error {
		_, err := c.Sign(t.Context(), &downstreamv1.SignRequest{PublicKey: pub})
		return err
	}

	entry, err := admin.CreateEntry(t.Context(), &adminv1.Entry{
		SpiffeId: id, Selectors: []string{"k8s:cluster:main", "k8s:ns:ca"},
	})
	if err != nil {
		t.Fatal(err)
	}
	update := func() {
		t.Helper()
		if entry, err = admin.UpdateEntry(t.Context(), entry); err != nil {
			t.Fatal(err)
		}
	}
	early := minted()
	if err := sign(early); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a workload: %v", err)
	}
	ahead.Store(int64(4 * time.Second))
	entry.Downstream = true
	update()
	if err := sign(early); status.Code(err) != codes.PermissionDenied ||
		!strings.Contains(err.Error(), "Get a new SVID") {
		t.Errorf("by an SVID from before: %v", err)
	}
	later := minted()
	if err := sign(later); err != nil {
		t.Errorf("by one from after: %v", err)
	}
	entry.Hint = "site b"
	update()
	if err := sign(later); err != nil {
		t.Errorf("after another change of the entry: %v", err)
	}
}
