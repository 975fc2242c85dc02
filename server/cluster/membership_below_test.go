package cluster_test

import (
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// A cluster that inherits a downstream ID has the same mark as its predecessor. Its members recognize each other by
// their lasting keys.
func TestAnotherClusterOfTheSameID(t *testing.T) {
	w := world.NewUpperCluster(t)
	first := w.Nested(t, "/below")
	all, err := w.Admin(t).ListEntries(servertest.Context(t), &adminv1.ListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Admin(t).DeleteEntry(servertest.Context(t),
		&adminv1.NameRequest{Name: all.Entries[0].Id}); err != nil {
		t.Fatal(err)
	}
	next := w.Nested(t, "/below")
	shown := func(c *ca.CA) (raw [][]byte, certs []*x509.Certificate) {
		t.Helper()
		cert, err := c.MemberCertificate()
		if err != nil {
			t.Fatal(err)
		}
		for _, der := range cert.Certificate {
			x, err := x509.ParseCertificate(der)
			if err != nil {
				t.Fatal(err)
			}
			certs = append(certs, x)
		}
		return cert.Certificate, certs
	}
	_, own := shown(first)
	conf := mtls.Config{
		TrustDomain: w.TD, Certificate: first.MemberCertificate, Bundle: w.State.Bundle,
		MemberKeys: func(string) ([][]byte, bool) {
			return [][]byte{own[0].RawSubjectPublicKeyInfo}, true
		},
	}
	for c, ok := range map[*ca.CA]bool{first: true, next: false} {
		raw, certs := shown(c)
		accepts := mtls.Server(conf).VerifyConnection(tls.ConnectionState{
			PeerCertificates: certs, NegotiatedProtocol: api.ALPNRaft,
		})
		dials := mtls.Member(conf, "m1").VerifyPeerCertificate(raw, nil)
		for _, err := range []error{accepts, dials} {
			if (err == nil) != ok {
				t.Errorf("m1 of the first cluster %v: %v", ok, err)
			}
		}
	}
}

// A downstream cluster can sign any name in the trust domain, including our members'. Such certificates are refused.
func TestClustersBelowAreNotThisOne(t *testing.T) {
	w := world.NewUpperCluster(t)
	below := w.Nested(t, "/below")
	member, err := below.MemberCertificate()
	if err != nil {
		t.Fatal(err)
	}
	issued := func(path string) *tls.Certificate {
		key, _ := servertest.NewKey(t)
		p, err := below.PrepareX509(identity.Issuance{
			ID: spiffeid.RequireFromPath(w.TD, path), PublicKey: key.Public(),
		})
		if err != nil {
			t.Fatal(err)
		}
		svid, err := p.Issue()
		if err != nil {
			t.Fatal(err)
		}
		return &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}
	}
	if _, err := memberv1.NewMemberClient(w.Dial(t, w.Certificate(t, "/countersign/member/m1"))).
		Keyring(servertest.Context(t), &memberv1.KeyringRequest{}); err != nil {
		t.Fatal(err)
	}
	if res, err := memberv1.NewMemberClient(w.Dial(t, member)).Keyring(servertest.Context(t),
		&memberv1.KeyringRequest{}); err == nil {
		t.Errorf("a member below got the data keys: %q", res.Keyring)
	}
	a, _ := w.Agent(t, "a1", "")
	_, pub := servertest.NewKey(t)
	if _, err := nodev1.NewNodeClient(w.Dial(t, issued(spiffeid.RequireFromString(a.ID).Path()))).
		Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub}); err == nil {
		t.Error("an agent below passed for one of ours")
	}
	w.DownstreamEntry(t, "/beside")
	if _, err := downstreamv1.NewDownstreamClient(w.Dial(t, issued("/beside"))).Sign(servertest.Context(t),
		&downstreamv1.SignRequest{PublicKey: pub}); err == nil {
		t.Error("a cluster below got the authority of the one beside it")
	}
}

// Other CAs under an upstream's root sign without a mark. Their certificates get no data keys.
func TestMembersByAnotherAuthorityGetNoKeys(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	member := w.Certificate(t, "/countersign/member/m1")
	if _, err := memberv1.NewMemberClient(w.Dial(t, member)).Keyring(servertest.Context(t),
		&memberv1.KeyringRequest{}); err != nil {
		t.Fatal(err)
	}
	a, key, err := ca.NewX509AuthorityUnder(servertest.Context(t), w.TD, identity.P256, u, nil, time.Hour, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	other, err := ca.New(ca.Config{TrustDomain: w.TD, MemberName: "m1"})
	if err != nil {
		t.Fatal(err)
	}
	a.SealedKey = []byte("x")
	err = other.SetAuthorities([]identity.Authority{a}, func(identity.Authority) (crypto.Signer, error) {
		k, err := x509.ParsePKCS8PrivateKey(key)
		return k.(crypto.Signer), err
	})
	if err != nil {
		t.Fatal(err)
	}
	if member, err = other.MemberCertificate(); err != nil {
		t.Fatal(err)
	}
	_, err = memberv1.NewMemberClient(w.Dial(t, member)).Keyring(servertest.Context(t), &memberv1.KeyringRequest{})
	servertest.WantCode(t, err, codes.PermissionDenied)
}

// Both ends of a connection distinguish their own members from those of downstream and sibling clusters.
func TestMembersOfOneClusterOnly(t *testing.T) {
	w := world.NewUpperCluster(t)
	conf := func(c *ca.CA) mtls.Config {
		return mtls.Config{TrustDomain: w.TD, Certificate: c.MemberCertificate, Bundle: w.State.Bundle}
	}
	here, below, beside := conf(w.CA), conf(w.Nested(t, "/below")), conf(w.Nested(t, "/beside"))
	// A member that does not use the new authority under another cluster yet already accepts it.
	moving := here
	lower, err := below.Certificate()
	if err != nil {
		t.Fatal(err)
	}
	moving.Authorities = func() []identity.Authority {
		return []identity.Authority{
			{Kind: identity.AuthorityX509, State: identity.AuthorityPrepared, Cert: lower.Certificate[2]},
		}
	}
	moved := below
	moved.Authorities = w.State.Authorities // with the retiring one of its own
	for name, row := range map[string]struct {
		server, client mtls.Config
		ok             bool
	}{
		"one cluster":                 {here, here, true},
		"the one below, by itself":    {below, below, true},
		"from below":                  {here, below, false},
		"to below":                    {below, here, false},
		"to beside":                   {below, beside, false},
		"one that moved":              {moved, moving, true},
		"one that moves":              {moving, moved, true},
		"beside, with one that moves": {moving, beside, false},
	} {
		a, b := net.Pipe()
		done := make(chan error, 1)
		go func() {
			s := tls.Server(a, mtls.Server(row.server))
			err := s.Handshake()
			a.Close()
			done <- err
		}()
		b.SetDeadline(time.Now().Add(servertest.Deadline))
		c := tls.Client(b, mtls.Member(row.client, "m1"))
		err := c.Handshake()
		if err == nil {
			_, _ = c.Read(make([]byte, 1)) // in TLS 1.3 the server looks at the client last
		}
		b.Close()
		err = errors.Join(err, <-done)
		if ok := err == nil; ok != row.ok {
			t.Errorf("%s: %v", name, err)
		}
	}
}
