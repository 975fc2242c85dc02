package ca

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/x509"
	"fmt"

	"go.step.sm/crypto/x509util"

	"countersign.io/countersign/identity"
)

// The limits of RSA keys. The exponent's floor is that of NIST SP 800-89 section 5.3.3.
const (
	minRSABits     = 2048
	maxRSABits     = 4096
	minRSAExponent = 65537
)

// ParsePublicKey reads a PKIX SubjectPublicKeyInfo (DER, at the most identity.MaxPublicKeyBytes) and validates it with
// CheckPublicKey. The error wraps identity.ErrInvalid.
func ParsePublicKey(der []byte) (crypto.PublicKey, error) {
	if len(der) > identity.MaxPublicKeyBytes {
		return nil, fmt.Errorf("%w: the public key is too large (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(der), identity.MaxPublicKeyBytes)
	}
	pub, err := x509.ParsePKIXPublicKey(der)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot parse the public key as a DER-encoded PKIX SubjectPublicKeyInfo: %v",
			identity.ErrInvalid, err)
	}
	if err := CheckPublicKey(pub); err != nil {
		return nil, err
	}
	return pub, nil
}

// encodePublicKey returns the SubjectPublicKeyInfo and the subject key identifier of a key that passes CheckPublicKey.
func encodePublicKey(pub crypto.PublicKey) (der, id []byte, err error) {
	if err := CheckPublicKey(pub); err != nil {
		return nil, nil, err
	}
	if der, err = x509.MarshalPKIXPublicKey(pub); err != nil {
		return nil, nil, fmt.Errorf("%w: encoding the public key: %v", identity.ErrInvalid, err)
	}
	if id, err = x509util.GenerateSubjectKeyID(pub); err != nil {
		return nil, nil, fmt.Errorf("%w: computing the subject key ID: %v", identity.ErrInvalid, err)
	}
	return der, id, nil
}

// CheckPublicKey accepts the keys that an X.509-SVID may have: ECDSA on P-256 or P-384 (a point of the curve), Ed25519,
// and RSA of 2048 to 4096 bits with an odd exponent from 65537 up. The error wraps identity.ErrInvalid.
func CheckPublicKey(pub crypto.PublicKey) error {
	switch pub := pub.(type) {
	case *ecdsa.PublicKey:
		if pub == nil || pub.Curve != elliptic.P256() && pub.Curve != elliptic.P384() {
			return fmt.Errorf("%w: public key: ECDSA keys must be on P-256 or P-384", identity.ErrInvalid)
		}
		//lint:ignore SA1019 only whether they are there: Bytes panics when they are not
		if pub.X == nil || pub.Y == nil {
			return fmt.Errorf("%w: the ECDSA public key has no curve point", identity.ErrInvalid)
		}
		if _, err := pub.Bytes(); err != nil { // checks that the point is on the curve, and not infinity
			return fmt.Errorf("%w: public key: %v", identity.ErrInvalid, err)
		}
	case ed25519.PublicKey:
		if len(pub) != ed25519.PublicKeySize {
			return fmt.Errorf("%w: the Ed25519 public key has %d bytes, expected %d",
				identity.ErrInvalid, len(pub), ed25519.PublicKeySize)
		}
	case *rsa.PublicKey:
		return checkRSA(pub)
	default:
		return fmt.Errorf("%w: public key type %T is not supported. Use ECDSA P-256 (the default) or P-384, Ed25519, "+
			"or RSA-2048",
			identity.ErrInvalid, pub)
	}
	return nil
}

func checkRSA(pub *rsa.PublicKey) error {
	if pub == nil || pub.N == nil {
		return fmt.Errorf("%w: public key: the RSA key has no modulus", identity.ErrInvalid)
	}
	switch n := pub.N.BitLen(); {
	case pub.N.Sign() <= 0 || pub.N.Bit(0) == 0:
		return fmt.Errorf("%w: public key: the RSA modulus is not a positive odd number", identity.ErrInvalid)
	case n < minRSABits || n > maxRSABits || n%8 != 0:
		return fmt.Errorf("%w: an RSA public key of %d bits is not supported. Use %d, 3072 or %d bits",
			identity.ErrInvalid, n, minRSABits, maxRSABits)
	case pub.E < minRSAExponent || pub.E%2 == 0:
		return fmt.Errorf("%w: the public key's RSA exponent %d must be odd and at least %d",
			identity.ErrInvalid, pub.E, minRSAExponent)
	}
	return nil
}
