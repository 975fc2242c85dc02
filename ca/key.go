package ca

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/fips140"
	"crypto/mldsa"
	"crypto/rsa"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/crypto/cryptobyte"
	cbasn1 "golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/identity"
)

// The limits of RSA keys. The exponent's floor is that of NIST SP 800-89 section 5.3.3.
const (
	minRSABits     = 2048
	maxRSABits     = 4096
	minRSAExponent = 65537
)

// maxLargeKeyBytes has room for ML-DSA-87, whose PKIX form has 2,614 bytes.
const maxLargeKeyBytes = 3 << 10

// ParsePublicKey reads a PKIX SubjectPublicKeyInfo (DER, at the most identity.MaxPublicKeyBytes, which no ML-DSA key
// fits into) and validates it with CheckPublicKey. The error wraps identity.ErrInvalid.
func ParsePublicKey(der []byte) (crypto.PublicKey, error) {
	return parsePublicKey(der, identity.MaxPublicKeyBytes)
}

// ParseLargePublicKey is ParsePublicKey for the keys that may be ML-DSA: those of workloads and downstream clusters.
func ParseLargePublicKey(der []byte) (crypto.PublicKey, error) {
	return parsePublicKey(der, maxLargeKeyBytes)
}

func parsePublicKey(der []byte, limit int) (crypto.PublicKey, error) {
	if len(der) > limit {
		return nil, fmt.Errorf("%w: the public key is too large (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(der), limit)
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
	if der, err = marshalPublicKey(pub); err != nil {
		return nil, nil, fmt.Errorf("%w: encoding the public key: %v", identity.ErrInvalid, err)
	}
	if id, err = subjectKeyID(der); err != nil {
		return nil, nil, fmt.Errorf("%w: computing the subject key ID: %v", identity.ErrInvalid, err)
	}
	return der, id, nil
}

// marshalPublicKey returns the same bytes as x509.MarshalPKIXPublicKey. That function encodes the algorithm by
// reflection for each key, although nearly all keys are on P-256.
func marshalPublicKey(pub crypto.PublicKey) ([]byte, error) {
	key, ok := pub.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P256() {
		return x509.MarshalPKIXPublicKey(pub)
	}
	point, err := key.Bytes()
	if err != nil {
		return nil, err
	}
	return slices.Concat([]byte(derP256Header), point), nil
}

const keyIDSize = sha1.Size

// subjectKeyID hashes the key in a SubjectPublicKeyInfo (RFC 5280 section 4.2.1.2, or RFC 7093 section 2 in FIPS
// mode). x509util.GenerateSubjectKeyID would encode the key a second time. The two must agree, because the lint
// recognises a CA's key in a leaf by its identifier.
func subjectKeyID(der cryptobyte.String) ([]byte, error) {
	var info cryptobyte.String
	var key []byte
	ok := der.ReadASN1(&info, cbasn1.SEQUENCE) && info.SkipASN1(cbasn1.SEQUENCE) && info.ReadASN1BitStringAsBytes(&key)
	if !ok {
		return nil, errors.New("the encoded public key is malformed")
	}
	if fips140.Enabled() {
		sum := sha256.Sum256(key)
		return sum[:keyIDSize], nil
	}
	sum := sha1.Sum(key)
	return sum[:], nil
}

// CheckPublicKey accepts the keys that an X.509-SVID may have: ECDSA on P-256 or P-384 (a point of the curve), Ed25519,
// ML-DSA, and RSA of 2048 to 4096 bits with an odd exponent from 65537 up. The error wraps identity.ErrInvalid.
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
	case *mldsa.PublicKey:
		if pub == nil || *pub == (mldsa.PublicKey{}) {
			return fmt.Errorf("%w: the ML-DSA public key is empty", identity.ErrInvalid)
		}
	case *rsa.PublicKey:
		return checkRSA(pub)
	default:
		return fmt.Errorf("%w: public key type %T is not supported. Use ECDSA P-256 (the default) or P-384, Ed25519, "+
			"RSA-2048 or ML-DSA-65",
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
