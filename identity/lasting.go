package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
)

// A lasting key is a P-256 key that a member, or an agent, makes once and keeps. Its public key is registered at
// admission. So the cluster still recognises a member or agent whose certificates expired, or whose authority was
// revoked, while it was absent.

// ParseLastingKey reads the public half of a lasting key (PKIX DER). It must be the one encoding that LastingKey makes,
// so that records can be compared by their bytes.
func ParseLastingKey(der []byte) (*ecdsa.PublicKey, error) {
	if len(der) > MaxPublicKeyBytes {
		return nil, fmt.Errorf("%w: the agent's or member's persistent key is not an ECDSA P-256 public key (too "+
			"large at %d bytes)",
			ErrInvalid, len(der))
	}
	pub, err := x509.ParsePKIXPublicKey(der)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot parse the persistent key: %v", ErrInvalid, err)
	}
	key, ok := pub.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P256() {
		return nil, fmt.Errorf("%w: the persistent key that identifies an agent or member must be an ECDSA P-256 key "+
			"(got %T)",
			ErrInvalid, pub)
	}
	if again, err := LastingKey(key); err != nil || string(again) != string(der) {
		return nil, fmt.Errorf("%w: the persistent key that identifies an agent or member is not in canonical PKIX "+
			"DER encoding. This is probably a bug in the program that sent the key",
			ErrInvalid)
	}
	return key, nil
}

// LastingKey encodes the public half of a lasting key, as records hold it.
func LastingKey(pub *ecdsa.PublicKey) ([]byte, error) {
	der, err := x509.MarshalPKIXPublicKey(pub)
	if err != nil {
		return nil, fmt.Errorf("encoding a persistent key: %w", err)
	}
	return der, nil
}

// LastingKeyID returns the display name of a lasting key: the SHA-256 of its encoded public key, or "" if there is no
// key.
func LastingKeyID(der []byte) string {
	if len(der) == 0 {
		return ""
	}
	h := sha256.Sum256(der)
	return "sha256:" + hex.EncodeToString(h[:])
}
