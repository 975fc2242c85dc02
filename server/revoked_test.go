package server_test

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/distrust"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

// authorityUnder is an authority below the upstream, and a member that signs under it.
func authorityUnder(t *testing.T, w *world.World, u ca.Upstream, member string) (identity.Authority, *ca.CA) {
	t.Helper()
	a, key, err := ca.NewX509AuthorityUnder(servertest.Context(t), w.TD, identity.P256, u, nil, time.Hour, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	a.SealedKey = []byte("x")
	c, err := ca.New(ca.Config{TrustDomain: w.TD, MemberName: member})
	if err != nil {
		t.Fatal(err)
	}
	err = c.SetAuthorities([]identity.Authority{a}, func(identity.Authority) (crypto.Signer, error) {
		k, err := x509.ParsePKCS8PrivateKey(key)
		return k.(crypto.Signer), err
	})
	if err != nil {
		t.Fatal(err)
	}
	return a, c
}

// Under an upstream's root, certificates of other CAs and of revoked authorities still verify. They must not pass for
// an agent's.
func TestAgentsOnlyByAuthoritiesThatCount(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	a, mine := w.Agent(t, "a1", "")
	_, pub := servertest.NewKey(t)
	renew := func(cert *tls.Certificate) error {
		_, err := nodev1.NewNodeClient(w.Dial(t, cert)).Renew(servertest.Context(t),
			&nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	if err := renew(mine); err != nil {
		t.Fatal(err)
	}
	old, thief := authorityUnder(t, w, u, "m1")
	k, _ := servertest.NewKey(t)
	p, err := thief.PrepareX509(identity.Issuance{ID: spiffeid.RequireFromString(a.ID), PublicKey: k.Public()})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	shown := &tls.Certificate{Certificate: svid.Chain, PrivateKey: k}
	servertest.WantCode(t, renew(shown), codes.Unavailable, "does not know or no longer trusts")
	old.State = identity.AuthorityRetiring
	w.State.Install(func(s *storetest.Snapshot) { s.PutAuthority(old) })
	conn := w.Dial(t, shown) // one that is there already ends too
	for _, row := range []struct {
		state identity.AuthorityState
		ok    bool
	}{{identity.AuthorityRetiring, true}, {identity.AuthorityTainted, true}, {identity.AuthorityRevoked, false}} {
		w.State.Install(func(s *storetest.Snapshot) { s.Authorities["x509/"+old.ID].State = row.state })
		if err := renew(shown); (err == nil) != row.ok {
			t.Errorf("an agent whose SVID is under a %s authority: %v", row.state, err)
		}
		_, err := nodev1.NewNodeClient(conn).Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub})
		if (err == nil) != row.ok {
			t.Errorf("the same by a connection from before: %v", err)
		}
	}
	if err := renew(mine); err != nil {
		t.Error(err)
	}
}

// The stream of an agent ends with the authority that its SVID is under.
func TestStreamEndsWithItsAuthority(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	a, _ := w.Agent(t, "a1", "")
	old, other := authorityUnder(t, w, u, "m1")
	old.State = identity.AuthorityRetiring
	w.State.Install(func(s *storetest.Snapshot) { s.PutAuthority(old) })
	k, _ := servertest.NewKey(t)
	p, err := other.PrepareX509(identity.Issuance{ID: spiffeid.RequireFromString(a.ID), PublicKey: k.Public()})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	stream, err := nodev1.NewNodeClient(w.Dial(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: k})).
		Sync(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.Send(world.HelloOf(&nodev1.Hello{Version: "test"})); err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	w.State.Must(w.State.RevokeAuthority(t.Context(), time.Now(), old.Kind, old.ID))
	for err == nil {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.Unavailable, "does not know or no longer trusts")
}

// On both ends, members accept an authority that was valid when they last ran, and refuse a revoked one.
func TestMembersNotByRevokedAuthorities(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	old, other := authorityUnder(t, w, u, "m2")
	for state, ok := range map[identity.AuthorityState]bool{
		"":                         true, // this member has yet to hear of it
		identity.AuthorityPrepared: true, identity.AuthorityActive: true, identity.AuthorityRetiring: true,
		identity.AuthorityTainted: true, identity.AuthorityRevoked: false,
	} {
		conf := mtls.Config{
			TrustDomain: w.TD, Certificate: w.CA.MemberCertificate, Bundle: w.State.Bundle,
			Authorities: func() []identity.Authority {
				if state == "" {
					return w.State.Authorities()
				}
				old := old
				old.State = state
				return append(w.State.Authorities(), old)
			},
		}
		shown, err := other.MemberCertificate()
		if err != nil {
			t.Fatal(err)
		}
		var certs []*x509.Certificate
		for _, der := range shown.Certificate {
			x, err := x509.ParseCertificate(der)
			if err != nil {
				t.Fatal(err)
			}
			certs = append(certs, x)
		}
		accepts := mtls.Server(conf).VerifyConnection(tls.ConnectionState{
			PeerCertificates: certs, NegotiatedProtocol: api.ALPNRaft,
		})
		dials := mtls.Member(conf, "m2").VerifyPeerCertificate(shown.Certificate, nil)
		for _, err := range []error{accepts, dials} {
			if (err == nil) != ok || err != nil && !errors.Is(err, identity.ErrUnauthenticated) {
				t.Errorf("member m2 under a %q authority: %v", state, err)
			}
		}
		// Its lasting key is enough, whatever became of the authority.
		conf.MemberKeys = func(string) ([][]byte, bool) { return [][]byte{certs[0].RawSubjectPublicKeyInfo}, true }
		if err := mtls.Member(conf, "m2").VerifyPeerCertificate(shown.Certificate, nil); err != nil {
			t.Errorf("member m2 by its lasting key, under a %q authority: %v", state, err)
		}
	}
}

// An agent tells a restored cluster which keys it refuses, and learns those that the cluster revokes.
func TestCompromisedKeysAreExchanged(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	_, cert := w.Agent(t, "a1", "")
	old, _ := authorityUnder(t, w, u, "m1")
	old.State, old.TaintedAt = identity.AuthorityTainted, time.Now()
	w.State.Install(func(s *storetest.Snapshot) { s.PutAuthority(old) })
	connect := func(refuses []byte) (told [][]byte, warns bool) {
		stream, err := nodev1.NewNodeClient(w.Dial(t, cert)).Sync(servertest.Context(t))
		w.State.Must(err)
		w.State.Must(stream.Send(world.HelloOf(&nodev1.Hello{CompromisedKeys: [][]byte{distrust.Hash(refuses)}})))
		m, err := stream.Recv()
		w.State.Must(err)
		return m.GetState().Bundles.Own.CompromisedKeys,
			strings.Contains(strings.Join(w.Server.Degraded(), " "), "rejects x509 authority "+old.ID)
	}
	if _, warns := connect([]byte("another key")); warns {
		t.Error("a warning about a key that nobody refuses")
	}
	if told, warns := connect(old.PublicKey); !warns || len(told) != 0 || w.Server.Ready() != nil {
		t.Errorf("an agent's word must only warn: warns %t, passes on %d keys, %v", warns, len(told), w.Server.Ready())
	}
	w.State.Must(w.State.RevokeAuthority(t.Context(), time.Now(), old.Kind, old.ID))
	told, warns := connect(old.PublicKey)
	if warns || len(told) != 1 || !bytes.Equal(told[0], distrust.Hash(old.PublicKey)) {
		t.Errorf("after the revocation: warns %t, passes on %x", warns, told)
	}
}
