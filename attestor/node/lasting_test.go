package node

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"errors"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

func lastingPair(t testing.TB, curve elliptic.Curve) (*ecdsa.PrivateKey, []byte) {
	t.Helper()
	key, err := ecdsa.GenerateKey(curve, rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	der, err := identity.LastingKey(key.Public().(*ecdsa.PublicKey))
	if err != nil {
		t.Fatal(err)
	}
	return key, der
}

func TestLastingProof(t *testing.T) {
	key, public := lastingPair(t, elliptic.P256())
	_, other := lastingPair(t, elliptic.P256())
	_, large := lastingPair(t, elliptic.P384())
	const name = "spiffe://example.org/countersign/agent/join/1"
	challenge, svidKey := Challenge(), []byte("the SVID's key")
	proof, err := SignLasting(key, challenge, svidKey, name)
	if err != nil {
		t.Fatal(err)
	}
	if err := VerifyLasting(public, challenge, svidKey, name, proof); err != nil {
		t.Errorf("a good proof: %v", err)
	}
	pop, err := SignX509Pop(key, challenge, svidKey)
	if err != nil {
		t.Fatal(err)
	}
	for what, row := range map[string]struct {
		key, challenge, svidKey []byte
		name                    string
		proof                   []byte
		is                      error
	}{
		"another key":            {other, challenge, svidKey, name, proof, identity.ErrUnauthenticated},
		"another challenge":      {public, Challenge(), svidKey, name, proof, identity.ErrUnauthenticated},
		"another SVID's key":     {public, challenge, []byte("another"), name, proof, identity.ErrUnauthenticated},
		"another agent":          {public, challenge, svidKey, name + "1", proof, identity.ErrUnauthenticated},
		"a proof for x509pop":    {public, challenge, svidKey, name, pop, identity.ErrUnauthenticated},
		"no proof":               {public, challenge, svidKey, name, nil, identity.ErrInvalid},
		"a huge proof":           {public, challenge, svidKey, name, make([]byte, maxSignature+1), identity.ErrInvalid},
		"no name":                {public, challenge, svidKey, "", proof, identity.ErrInvalid},
		"no SVID's key":          {public, challenge, nil, name, proof, identity.ErrInvalid},
		"a short challenge":      {public, challenge[1:], svidKey, name, proof, identity.ErrInvalid},
		"no key":                 {nil, challenge, svidKey, name, proof, identity.ErrInvalid},
		"a key of another curve": {large, challenge, svidKey, name, proof, identity.ErrInvalid},
	} {
		if err := VerifyLasting(row.key, row.challenge, row.svidKey, row.name, row.proof); !errors.Is(err, row.is) {
			t.Errorf("%s: %v, want %v", what, err, row.is)
		}
	}
	if _, err := SignLasting(key, challenge[1:], svidKey, name); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("signing a short challenge: %v", err)
	}
}

func TestKindOf(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	join, err := JoinAgent(td, identity.JoinToken{ID: "1", Purpose: identity.JoinAgent}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	kube, err := KubeAgent(td, "prod", "node-1", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	pop, err := X509PopAgent(td, "", "", "abc", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range []identity.Agent{join, kube, pop} {
		if got := KindOf(spiffeid.RequireFromString(a.ID)); got != a.Kind || KeepsKey(got) == Reattestable(got) {
			t.Errorf("%s is of kind %q, not %q", a.ID, got, a.Kind)
		}
	}
	for _, path := range []string{
		"/countersign/member/join", "/countersign/agent", "/join/1", "/countersign/agent/other/1",
	} {
		if got := KindOf(spiffeid.RequireFromPath(td, path)); got != "" || KeepsKey(got) {
			t.Errorf("%s is of kind %q", path, got)
		}
	}
}
