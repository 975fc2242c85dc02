package trust

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/identity"
)

// KeyPair is a new key in encoded form. The parsed form is not retained.
type KeyPair struct {
	Private []byte // PKCS #8 DER
	Public  []byte // PKIX DER
}

// NewP256Key generates a P-256 key pair.
func NewP256Key() (KeyPair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return KeyPair{}, fmt.Errorf("creating a key: %w", err)
	}
	return EncodeKey(key)
}

// EncodeKey encodes both halves of a key.
func EncodeKey(key crypto.Signer) (p KeyPair, err error) {
	if p.Private, err = x509.MarshalPKCS8PrivateKey(key); err != nil {
		return KeyPair{}, fmt.Errorf("encoding a key: %w", err)
	}
	if p.Public, err = x509.MarshalPKIXPublicKey(key.Public()); err != nil {
		return KeyPair{}, fmt.Errorf("encoding a public key: %w", err)
	}
	return p, nil
}

// AgentSVID is the agent's own identity; immutable.
type AgentSVID struct {
	ID           spiffeid.ID
	Chain        [][]byte
	Key          []byte // PKCS #8 DER
	Reattestable bool
	NotAfter     time.Time
	RenewAt      time.Time
	Authority    string // the ID of its X.509 authority
	TLS          *tls.Certificate
}

// NewAgentSVID verifies an SVID from a member or from the state dir.
func NewAgentSVID(t *Bundles, id string, chain [][]byte, key KeyPair, reattestable bool,
	now time.Time) (*AgentSVID, error) {
	svid, err := t.verifySVID(chain, key.Public, now)
	if err != nil {
		return nil, fmt.Errorf("checking the agent's SVID: %w", err)
	}
	got, leaf := svid.id, svid.leaf
	if got.String() != id || identity.RoleOf(got) != identity.RoleAgent {
		return nil, fmt.Errorf("checking the agent's SVID: %w: the certificate has the wrong SPIFFE ID %s (it must "+
			"be an agent's ID, and match %q)",
			fault.ErrBadResponse, got, id)
	}
	signer, err := x509.ParsePKCS8PrivateKey(key.Private)
	if err != nil {
		return nil, fmt.Errorf("checking the agent's SVID: parsing its key: %w", err)
	}
	return &AgentSVID{
		ID: got, Chain: chain, Key: key.Private, Reattestable: reattestable, NotAfter: leaf.NotAfter,
		RenewAt: clock.HalfLife(now, leaf.NotAfter), Authority: svid.authority,
		TLS: &tls.Certificate{Certificate: chain, PrivateKey: signer, Leaf: leaf},
	}, nil
}
