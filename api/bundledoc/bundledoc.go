// Package bundledoc writes a trust bundle in the SPIFFE bundle format, for workloads and operators.
package bundledoc

import (
	"crypto"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
)

// bundleDocument is the SPIFFE bundle format (Trust Domain and Bundle section 4). Keys is never nil: an empty
// array says that all keys are revoked, and an absent one is an error.
type bundleDocument struct {
	Keys        []jose.JSONWebKey `json:"keys"`
	Sequence    uint64            `json:"spiffe_sequence,omitempty"`
	RefreshHint int64             `json:"spiffe_refresh_hint,omitempty"` // seconds
}

// Marshal is the bundle's SPIFFE document: X.509 and JWT authorities, sequence and refresh hint. It is
// the same bytes for the same bundle. The Workload API serves its JWT keys only.
func Marshal(b *identity.Bundle) ([]byte, error) {
	b = b.ForJSON()
	var keys []jose.JSONWebKey
	for i, der := range b.X509 {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("%w: bundle of %q: parsing X.509 authority %d: %v",
				identity.ErrInvalid, b.TrustDomain.Name(), i, err)
		}
		// X509-SVID section 6.1: exactly one certificate, and no kid.
		keys = append(keys, jose.JSONWebKey{
			Key: cert.PublicKey, Certificates: []*x509.Certificate{cert}, Use: "x509-svid",
		})
	}
	return MarshalJWKS(b, append(keys, JWKs(JWTKeys(b))...))
}

// MarshalJWKS writes a document with the given keys, and with the sequence and refresh hint of b.
func MarshalJWKS(b *identity.Bundle, keys []jose.JSONWebKey) ([]byte, error) {
	doc := bundleDocument{Keys: append([]jose.JSONWebKey{}, keys...), Sequence: b.Sequence,
		RefreshHint: int64((b.RefreshHint + time.Second - 1) / time.Second)}
	out, err := fips.MarshalKeys(doc)
	if err != nil {
		return nil, fmt.Errorf("marshalling the bundle of %q: %w", b.TrustDomain.Name(), err)
	}
	return out, nil
}

// JWTKeys returns the keys that can verify a JWT-SVID. It skips keys of unknown types, which a bundle may hold (Trust
// Domain and Bundle section 4.2).
func JWTKeys(b *identity.Bundle) map[string]crypto.PublicKey {
	keys := make(map[string]crypto.PublicKey, len(b.JWT))
	for kid, der := range b.JWT {
		if kid == "" { // JWT-SVID section 6.1
			continue
		}
		key, err := x509.ParsePKIXPublicKey(der)
		if err == nil && identity.CheckJWTKey(key) == nil {
			keys[kid] = key
		}
	}
	return keys
}

// JWKs returns the keys as JWKs for JWT-SVIDs, sorted by their IDs.
func JWKs(keys map[string]crypto.PublicKey) []jose.JSONWebKey {
	var out []jose.JSONWebKey
	for _, kid := range slices.Sorted(maps.Keys(keys)) {
		out = append(out, jose.JSONWebKey{Key: keys[kid], KeyID: kid, Use: "jwt-svid"})
	}
	return out
}
