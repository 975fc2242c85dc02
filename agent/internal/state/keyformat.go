package state

import (
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/json"
	"fmt"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// LastingKey is the key pair that readmits an agent that joined by a token.
type LastingKey struct {
	Private *ecdsa.PrivateKey
	Public  []byte // as members record it
}

// KeyRecord is the content of the key file. A field may be added by raising stateVersion only.
type KeyRecord struct {
	Version int    `json:"version"`
	Key     []byte `json:"key"` // the lasting key, PKCS #8 DER
	// SPIFFEID is the agent ID under which the public key is recorded; empty: none.
	SPIFFEID string `json:"spiffe_id,omitempty"`
	Spent    []byte `json:"spent,omitempty"` // SHA-256 of the secret of a spent join token
	// Next is the key for a new join token. If the response to that token was lost, it is already the agent's key.
	Next *nextKey `json:"next,omitempty"`
	// These fields let the next start find and verify members. Pin comes from the configuration or the join token.
	Pin     string      `json:"pin,omitempty"`
	Members []string    `json:"members,omitempty"`
	Bundle  *bundleJSON `json:"bundle,omitempty"`
}

// encodeKeyFile and parseKeyFile are each other's inverse.
func encodeKeyFile(f *KeyRecord) ([]byte, error) { return json.Marshal(f) }

func parseKeyFile(data []byte) (*KeyRecord, *ecdsa.PrivateKey, error) {
	var f KeyRecord
	if err := decode(data, &f); err != nil {
		return nil, nil, err
	}
	key, err := parseLasting(f.Key)
	if err != nil {
		return nil, nil, err
	}
	if f.Next != nil {
		if _, err := f.Next.parse(); err != nil {
			return nil, nil, err
		}
	}
	if f.SPIFFEID != "" {
		if id, err := spiffeid.FromString(f.SPIFFEID); err != nil || identity.RoleOf(id) != identity.RoleAgent {
			return nil, nil, fmt.Errorf("%w: the agent's key file is damaged (%q is not the SPIFFE ID of an agent)",
				identity.ErrInvalid, f.SPIFFEID)
		}
	}
	if f.Pin != "" {
		if err := node.CheckPin(f.Pin); err != nil {
			return nil, nil, err
		}
	}
	return &f, key.Private, nil
}

func parseLasting(der []byte) (*LastingKey, error) {
	parsed, err := x509.ParsePKCS8PrivateKey(der)
	key, ok := parsed.(*ecdsa.PrivateKey)
	if err != nil || !ok {
		// the error may quote the key
		return nil, fmt.Errorf("%w: the agent's key file does not contain a valid ECDSA private key",
			identity.ErrInvalid)
	}
	public, err := identity.LastingKey(&key.PublicKey)
	if err != nil {
		return nil, err
	}
	if _, err := identity.ParseLastingKey(public); err != nil {
		return nil, err
	}
	return &LastingKey{Private: key, Public: public}, nil
}

// ReadKeyFile reads a key file without locking it.
func ReadKeyFile(path string) (*KeyRecord, *ecdsa.PrivateKey, error) {
	data, err := durable.ReadPrivateFile(path, maxStateFile)
	if err != nil {
		return nil, nil, err
	}
	defer clear(data)
	return parseKeyFile(data)
}

// Bundles returns the file's bundle, or nil if it has no valid one.
func (f *KeyRecord) Bundles() *trust.Bundles {
	if f.Bundle == nil {
		return nil
	}
	b, err := f.Bundle.bundle()
	if err != nil {
		return nil
	}
	t, err := trust.NewBundles(nil, b.TrustDomain, b, nil)
	if err != nil {
		return nil
	}
	return t
}
