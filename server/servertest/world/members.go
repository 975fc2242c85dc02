package world

import (
	"context"
	"crypto"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"strings"
	"sync"
	"testing"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/storetest"
)

// Nested is the CA of a member named m1 of a cluster below, whose downstream entry has the path.
func (w *World) Nested(t *testing.T, path string) *ca.CA {
	t.Helper()
	w.DownstreamEntry(t, path)
	key, pub := servertest.NewKey(t)
	res, err := downstreamv1.NewDownstreamClient(w.Dial(t, w.Certificate(t, path))).Sign(servertest.Context(t),
		&downstreamv1.SignRequest{PublicKey: pub})
	if err != nil {
		t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(res.Certificate)
	if err != nil {
		t.Fatal(err)
	}
	c, err := ca.New(ca.Config{TrustDomain: w.TD, MemberName: "m1"})
	if err != nil {
		t.Fatal(err)
	}
	err = c.SetAuthorities([]identity.Authority{{
		ID: hex.EncodeToString(cert.SubjectKeyId), Kind: identity.AuthorityX509, State: identity.AuthorityActive,
		Cert: cert.Raw, PublicKey: pub,
		Chain: res.Chain, Roots: w.State.Bundle().X509, NotBefore: cert.NotBefore, NotAfter: cert.NotAfter,
		SealedKey: []byte("x"),
	}}, func(identity.Authority) (crypto.Signer, error) { return key, nil })
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// FakeHome is a kube cluster with one ConfigMap, and pods whose tokens are "good for NAME".
type FakeHome struct {
	Mu        sync.Mutex
	Published *kube.PublishedBundle
	Down      error
	Asked     int
	Created   int
}

func (f *FakeHome) Set(g func()) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	g()
}

func (f *FakeHome) VerifyMember(_ context.Context, token []byte, name string) (*kube.Claims, error) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	f.Asked++
	switch pod, ok := strings.CutPrefix(string(token), "good for "); {
	case f.Down != nil:
		return nil, f.Down
	case !ok:
		return nil, fmt.Errorf("%w: the secret reason", identity.ErrUnauthenticated)
	case pod != name:
		return nil, fmt.Errorf("%w: pod %s asks to be %s", identity.ErrDenied, pod, name)
	default:
		return &kube.Claims{
			Cluster: "main", Namespace: "ns", ServiceAccount: "countersign", PodName: pod, PodUID: "uid-of-" + pod,
			NodeName: "node-1",
		}, nil
	}
}

func (f *FakeHome) Issuer(context.Context) (string, error) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	return Issuer, f.Down
}

func (f *FakeHome) Bundle(context.Context) (*kube.PublishedBundle, error) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	if f.Down == nil && f.Published == nil {
		return nil, fmt.Errorf("no ConfigMap: %w", identity.ErrNotFound)
	}
	return f.Published, f.Down
}

func (f *FakeHome) CreateBundle(_ context.Context, b kube.PublishedBundle) error {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	if f.Published != nil {
		return identity.ErrExists
	}
	f.Created++
	f.Published = &b
	return nil
}

func (f *FakeHome) ConfigMapName() string { return "ns/countersign-bundle" }

// PEMData returns a bundle's roots as the data of a ConfigMap.
func PEMData(b *identity.Bundle) (map[string]string, error) {
	var out strings.Builder
	for _, der := range b.X509 {
		if err := pem.Encode(&out, &pem.Block{Type: "CERTIFICATE", Bytes: der}); err != nil {
			return nil, err
		}
	}
	return map[string]string{kube.BundlePEM: out.String()}, nil
}

// At makes the world live in a kube cluster.
func (f *FakeHome) At(edits ...func(*owncluster.Settings)) func(*server.Config) {
	return func(c *server.Config) {
		c.Home = owncluster.Settings{
			API: f, Cluster: "main", Kubeconfig: "in-cluster", AgentAccounts: []string{"ns/countersign-agent"},
			Forms: true, Data: PEMData,
		}
		for _, e := range edits {
			e(&c.Home)
		}
	}
}

// Sealed makes a world's seal real.
func Sealed(t *testing.T, state **storetest.State) func(*server.Config) {
	ring, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	return func(c *server.Config) {
		*state = StoreOf(c)
		m := &servertest.DataKeys{Ring: ring, Steps: -1}
		c.Sealing.Seal = func(plain, ad []byte) ([]byte, error) { return m.Ring.Seal(plain, ad) }
		c.Sealing.Keyring = func() ([]byte, error) { return m.Ring.Plain(), nil }
		open := c.Authority.Open
		c.Authority.Open = func(a identity.Authority) (crypto.Signer, error) {
			ad := identity.AuthorityAD(c.TrustDomain, a.Kind, a.ID)
			plain, err := m.Ring.Open(a.SealedKey, ad)
			if err != nil {
				return nil, err
			}
			a.SealedKey, _ = servertest.FakeSeal(plain, ad)
			return open(a)
		}
		c.Sealing = membership.Sealing{
			Seal: c.Sealing.Seal, Keyring: c.Sealing.Keyring,
			Keys: m, Active: func() uint32 { return m.Ring.Active() }, TermOf: seal.TermOf,
			Open:   func(b, ad []byte) ([]byte, error) { return m.Ring.Open(b, ad) },
			Rewrap: func(context.Context) error { return nil }, Retain: m.Retain,
			Fetch: func(context.Context, identity.Member) ([]byte, error) { return nil, identity.ErrUnavailable },
		}
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
			info, err := peers.MemberInfo{
				Version: "v", Level: store.Level, KEK: "file:/k", SealTerms: m.Ring.Terms(),
			}.Marshal()
			return []peers.MemberHealth{
				{MemberStatus: peers.MemberStatus{ID: "m1"}, Reachable: true, Info: info},
				{MemberStatus: peers.MemberStatus{ID: "m9"}, Problem: "gone"},
			}, err
		}
	}
}
