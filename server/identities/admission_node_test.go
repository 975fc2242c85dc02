package identities_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math/big"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store"
)

func TestAttestByJoinToken(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	tok := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent", KubeCluster: world.Cluster, KubeNode: "node-1"})
	if len(tok.Addresses) != 1 || tok.Addresses[0] != w.Port.Addr().String() || tok.Purpose != identity.JoinAgent {
		t.Fatalf("token %v", tok)
	}
	conn := w.Dial(t, nil)
	key, pub := servertest.NewKey(t)

	// A bad key is found before the secret is spent.
	_, err := world.Attest(t, conn, world.ByJoin(tok.Secret, []byte("garbage")))
	servertest.WantCode(t, err, codes.InvalidArgument, "public key")
	svid, err := world.Attest(t, conn, world.ByJoin(tok.Secret, pub))
	if err != nil {
		t.Fatal(err)
	}
	if !strings.HasPrefix(svid.SpiffeId, "spiffe://example.org/countersign/agent/join/") || svid.Reattestable ||
		svid.Bundle == nil {
		t.Fatalf("SVID %v", svid)
	}
	// It works at once.
	mine := w.Dial(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: key})
	_, pub2 := servertest.NewKey(t)
	renewed, err := nodev1.NewNodeClient(mine).Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub2})
	if err != nil || renewed.SpiffeId != svid.SpiffeId {
		t.Fatalf("renewed %v, error %v", renewed, err)
	}
	_, err = nodev1.NewNodeClient(mine).Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: []byte("garbage")})
	servertest.WantCode(t, err, codes.InvalidArgument)

	_, err = world.Attest(t, conn, world.ByJoin(tok.Secret, pub))
	servertest.WantCode(t, err, codes.FailedPrecondition, "used")
	w.WantNoSecrets(t, err, tok.Secret)

	late := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"})
	w.Ahead.Store(int64(11 * time.Minute))
	_, err = world.Attest(t, conn, world.ByJoin(late.Secret, pub))
	servertest.WantCode(t, err, codes.Unauthenticated, "expired")
	w.Ahead.Store(0)
	forServers := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "server"})
	_, err = world.Attest(t, conn, world.ByJoin(forServers.Secret, pub))
	servertest.WantCode(t, err, codes.PermissionDenied)
	none, _ := node.NewSecret()
	_, err = world.Attest(t, conn, world.ByJoin(none, pub))
	servertest.WantCode(t, err, codes.Unauthenticated)
	_, err = world.Attest(t, conn, world.ByJoin("short", pub))
	servertest.WantCode(t, err, codes.InvalidArgument)
	_, err = world.Attest(t, conn, &nodev1.AttestRequest_Begin{PublicKey: pub})
	servertest.WantCode(t, err, codes.InvalidArgument, "no attestation evidence")
	w.WantNoSecrets(t, err, late.Secret, forServers.Secret, none)
}

func TestAttestByKubeToken(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	conn := w.Dial(t, nil)
	_, pub := servertest.NewKey(t)
	mine := world.Pod{Namespace: "countersign", Account: "agent", Name: "agent-x", Node: "node-7"}
	for range 2 { // again after a restart
		svid, err := world.Attest(t, conn, world.ByKube(w.PodToken(t, mine), world.Cluster, pub))
		if err != nil {
			t.Fatal(err)
		}
		if svid.SpiffeId != "spiffe://example.org/countersign/agent/kube/c1/node-7" || !svid.Reattestable {
			t.Fatalf("SVID %v", svid)
		}
	}
	_, err := world.Attest(t, conn, world.ByKube(w.PodToken(t, world.Pod{}), world.Cluster, pub))
	servertest.WantCode(t, err, codes.PermissionDenied, "prod/web", "agent-account")
	_, err = world.Attest(t, conn, world.ByKube(w.PodToken(t, mine), "c2", pub))
	servertest.WantCode(t, err, codes.PermissionDenied, `"c1"`, `"c2"`)
	_, err = world.Attest(t, conn, world.ByKube(strings.Repeat("a", identity.MaxTokenBytes+1), world.Cluster, pub))
	servertest.WantCode(t, err, codes.InvalidArgument)
	_, err = world.Attest(t, conn, world.ByKube("", world.Cluster, pub))
	servertest.WantCode(t, err, codes.InvalidArgument)

	// Another agent of the node was banned: its pod's token is no way around that, a new token of an operator's is.
	other, _ := w.Agent(t, "a9", "node-9")
	if err := w.State.BanAgent(servertest.Context(t), other.ID); err != nil {
		t.Fatal(err)
	}
	onNine := world.Pod{Namespace: "countersign", Account: "agent", Name: "agent-z", Node: "node-9"}
	_, err = world.Attest(t, conn, world.ByKube(w.PodToken(t, onNine), world.Cluster, pub))
	servertest.WantCode(t, err, codes.PermissionDenied, "node-9", "banned")
	again := w.JoinToken(t, &adminv1.CreateTokenRequest{
		Purpose: "agent", KubeCluster: world.Cluster, KubeNode: "node-9",
	})
	if _, err := world.Attest(t, conn, world.ByJoin(again.Secret, pub)); err != nil {
		t.Errorf("with a new join token: %v", err)
	}

	// Without a leader, a known agent is readmitted and an unknown one is not.
	w.State.Log.Fail(fmt.Errorf("%w: no leader", identity.ErrUnavailable))
	if _, err := world.Attest(t, conn, world.ByKube(w.PodToken(t, mine), world.Cluster, pub)); err != nil {
		t.Fatalf("a known agent is kept out for want of a leader: %v", err)
	}
	_, err = world.Attest(t, conn,
		world.ByKube(w.PodToken(t, world.Pod{
			Namespace: "countersign", Account: "agent", Name: "agent-y", Node: "node-8",
		}), world.Cluster, pub))
	servertest.WantCode(t, err, codes.Unavailable)
	w.State.Log.Fail(nil)

	if err := w.State.BanAgent(servertest.Context(t),
		"spiffe://example.org/countersign/agent/kube/c1/node-7"); err != nil {
		t.Fatal(err)
	}
	_, err = world.Attest(t, conn, world.ByKube(w.PodToken(t, mine), world.Cluster, pub))
	servertest.WantCode(t, err, codes.PermissionDenied, "banned")
}

// Removing a service account from a cluster's list ends its agents, both connected and returning ones.
func TestAgentsOfADroppedAccount(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	key, pub := servertest.NewKey(t)
	token := w.PodToken(t, world.Pod{Namespace: "countersign", Account: "agent", Name: "agent-x", Node: "node-7"})
	svid, err := world.Attest(t, w.Dial(t, nil), world.ByKube(token, world.Cluster, pub))
	if err != nil {
		t.Fatal(err)
	}
	conn := w.Dial(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: key})
	renew := func(conn *grpc.ClientConn) error {
		_, err := nodev1.NewNodeClient(conn).Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub})
		return err
	}
	// Two that the list says nothing about: one with a join token, one on record since before accounts were kept.
	_, joined := w.Agent(t, "a1", "node-1")
	before, err := node.KubeAgent(w.TD, world.Cluster, "node-8", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.State.PutAgent(servertest.Context(t), before); err != nil {
		t.Fatal(err)
	}
	others := []*grpc.ClientConn{w.Dial(t, joined), w.Dial(t, w.Certificate(t, "/countersign/agent/kube/c1/node-8"))}
	s, other := w.Sync(t, conn), w.Sync(t, others[1])

	w.RegisterCluster(t, func(k *identity.KubeCluster) {
		k.AgentAccounts = append(k.AgentAccounts, "countersign/agent2")
	})
	if err := renew(conn); err != nil {
		t.Fatalf("the account is on the list: %v", err)
	}
	s.Settle()
	w.RegisterCluster(t, func(k *identity.KubeCluster) { k.AgentAccounts = []string{"countersign/agent2"} })
	s.WantEnd(codes.PermissionDenied, "countersign/agent", "no longer")
	servertest.WantCode(t, renew(conn), codes.PermissionDenied, "countersign/agent", "--agent-account")
	_, err = world.Attest(t, w.Dial(t, nil), world.ByKube(token, world.Cluster, pub))
	servertest.WantCode(t, err, codes.PermissionDenied, "agent-account")
	for _, c := range others {
		if err := renew(c); err != nil {
			t.Errorf("an agent of no account: %v", err)
		}
	}
	other.Settle()
	w.RegisterCluster(t)
	servertest.WantCode(t, renew(conn), codes.Unauthenticated, "must attest again") // its earlier SVID stays ended
	if _, err := world.Attest(t, w.Dial(t, nil), world.ByKube(token, world.Cluster, pub)); err != nil {
		t.Errorf("the account is on the list again: %v", err)
	}
}

func TestAttestByX509Pop(t *testing.T) {
	caKey, _ := servertest.NewKey(t)
	caTmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "machines"}, IsCA: true,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, NotBefore: time.Now().Add(-time.Hour),
		NotAfter: time.Now().Add(time.Hour),
	}
	caDER, err := x509.CreateCertificate(rand.Reader, caTmpl, caTmpl, caKey.Public(), caKey)
	if err != nil {
		t.Fatal(err)
	}
	caCert, err := x509.ParseCertificate(caDER)
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AddCert(caCert)
	machine := func(parent *x509.Certificate, signer *ecdsa.PrivateKey) (crypto.Signer, [][]byte) {
		key, _ := servertest.NewKey(t)
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
			SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "node-3"},
			KeyUsage:    x509.KeyUsageDigitalSignature,
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}, NotBefore: time.Now().Add(-time.Hour),
			NotAfter: time.Now().Add(time.Hour),
		}, parent, key.Public(), signer)
		if err != nil {
			t.Fatal(err)
		}
		return key, [][]byte{der}
	}
	w := world.New(t, func(c *server.Config) {
		c.NodeVerifiers = []node.Verifier{node.X509PopVerifier{Roots: pool, KubeCluster: world.Cluster}}
	}).Start(t)
	w.RegisterCluster(t)
	key, chain := machine(caCert, caKey)
	_, pub := servertest.NewKey(t)
	run := func(w *world.World, chain [][]byte, prove func(challenge []byte) []byte) (*nodev1.AgentSVID, error) {
		s, err := nodev1.NewNodeClient(w.Dial(t, nil)).Attest(servertest.Context(t))
		if err != nil {
			return nil, err
		}
		begin := &nodev1.AttestRequest_Begin{
			PublicKey: pub,
			Evidence:  &nodev1.AttestRequest_Begin_X509Pop{X509Pop: &nodev1.AttestRequest_X509Pop{Chain: chain}},
		}
		if err := s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: begin}}); err != nil {
			return nil, err
		}
		resp, err := s.Recv()
		if err != nil {
			return nil, err
		}
		if err := s.Send(&nodev1.AttestRequest{
			Step: &nodev1.AttestRequest_Proof{Proof: prove(resp.GetChallenge())},
		}); err != nil {
			return nil, err
		}
		resp, err = s.Recv()
		return resp.GetSvid(), err
	}
	sign := func(k crypto.Signer, pub []byte) func([]byte) []byte {
		return func(challenge []byte) []byte {
			sig, err := node.SignX509Pop(k, challenge, pub)
			if err != nil {
				t.Fatal(err)
			}
			return sig
		}
	}
	svid, err := run(w, chain, sign(key, pub))
	if err != nil || !svid.Reattestable ||
		!strings.HasPrefix(svid.SpiffeId, "spiffe://example.org/countersign/agent/x509pop/") {
		t.Fatalf("SVID %v, error %v", svid, err)
	}
	if a, _ := w.State.Agent(svid.SpiffeId); a.KubeNode != "node-3" || a.KubeCluster != world.Cluster {
		t.Fatalf("record %v", a)
	}
	stranger, _ := servertest.NewKey(t)
	_, err = run(w, chain, sign(stranger, pub))
	servertest.WantCode(t, err, codes.Unauthenticated)
	_, otherPub := servertest.NewKey(t)
	_, err = run(w, chain, sign(key, otherPub)) // a proof relayed for another SVID key
	servertest.WantCode(t, err, codes.Unauthenticated)
	_, err = run(w, chain, func([]byte) []byte { return nil })
	servertest.WantCode(t, err, codes.InvalidArgument)
	_, foreign := machine(caTmpl, stranger)
	_, err = run(w, foreign, nil) // refused before a challenge
	servertest.WantCode(t, err, codes.Unauthenticated)
	_, err = run(world.New(t).Start(t), chain, sign(key, pub))
	servertest.WantCode(t, err, codes.FailedPrecondition, "x509pop.ca_file")
}

func TestAttestWantsBegin(t *testing.T) {
	w := world.New(t).Start(t)
	s, err := nodev1.NewNodeClient(w.Dial(t, nil)).Attest(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Proof{Proof: []byte("x")}}); err != nil {
		t.Fatal(err)
	}
	_, err = s.Recv()
	servertest.WantCode(t, err, codes.InvalidArgument, "Begin")
}

func TestNotReadySpendsNothing(t *testing.T) {
	w := world.New(t).Start(t)
	tok := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"})
	srv := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "server"})
	_, pub := servertest.NewKey(t)
	conn := w.Dial(t, nil)
	w.Stale.Store(int64(2 * time.Hour))
	_, err := world.Attest(t, conn, world.ByJoin(tok.Secret, pub))
	servertest.WantCode(t, err, codes.Unavailable)
	_, err = memberv1.NewMemberClient(conn).Join(servertest.Context(t),
		&memberv1.JoinRequest{Secret: srv.Secret, Id: "m2", Address: "10.0.0.2:8443", Level: store.Level})
	servertest.WantCode(t, err, codes.Unavailable)
	w.Stale.Store(0)
	if _, err := world.Attest(t, conn, world.ByJoin(tok.Secret, pub)); err != nil {
		t.Fatal(err)
	}
	if _, err := memberv1.NewMemberClient(conn).Join(servertest.Context(t),
		&memberv1.JoinRequest{Secret: srv.Secret, Id: "m2", Address: "10.0.0.2:8443", Level: store.Level}); err != nil {
		t.Fatal(err)
	}
}
