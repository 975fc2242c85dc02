package identity

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Algorithm is the type of a signing key. The values appear in settings, flags, the APIs and the state.
type Algorithm string

// The algorithms that have a name in our code. AlgorithmOf returns others too, such as rsa-3072.
const (
	P256    Algorithm = "ec-p256"
	P384    Algorithm = "ec-p384"
	Ed25519 Algorithm = "ed25519"
	RSA2048 Algorithm = "rsa-2048"
	RSA4096 Algorithm = "rsa-4096"
	MLDSA65 Algorithm = "ml-dsa-65"
)

// AlgorithmOf returns the algorithm of a public key, or "" if it is no signing key that Go knows.
func AlgorithmOf(pub crypto.PublicKey) Algorithm {
	switch pub := pub.(type) {
	case *ecdsa.PublicKey:
		return Algorithm("ec-p" + strconv.Itoa(pub.Params().BitSize))
	case ed25519.PublicKey:
		return Ed25519
	case *rsa.PublicKey:
		return Algorithm("rsa-" + strconv.Itoa(pub.N.BitLen()))
	case *mldsa.PublicKey:
		return Algorithm(strings.ToLower(pub.Parameters().String()))
	}
	return ""
}

// AlgorithmOfPKIX is AlgorithmOf for a DER-encoded public key.
func AlgorithmOfPKIX(der []byte) Algorithm {
	pub, _ := x509.ParsePKIXPublicKey(der)
	return AlgorithmOf(pub)
}

// Algorithm returns the algorithm of the authority's key.
func (a *Authority) Algorithm() Algorithm { return AlgorithmOfPKIX(a.PublicKey) }

// PostQuantum reports whether the algorithm is ML-DSA, with any of its parameter sets.
func (a Algorithm) PostQuantum() bool { return strings.HasPrefix(string(a), "ml-dsa-") }

// UsesPostQuantum reports whether a certificate has an ML-DSA key or an ML-DSA signature.
func UsesPostQuantum(c *x509.Certificate) bool {
	return c.PublicKeyAlgorithm == x509.MLDSA ||
		slices.Contains([]x509.SignatureAlgorithm{x509.MLDSA44, x509.MLDSA65, x509.MLDSA87}, c.SignatureAlgorithm)
}

// IsPostQuantum reports whether a key of a bundle is ML-DSA. der is a public key (PKIX), or a root certificate.
func IsPostQuantum(der []byte) bool {
	if len(der) < mldsa.MLDSA44PublicKeySize { // most keys need no parsing
		return false
	}
	if root, err := x509.ParseCertificate(der); err == nil {
		return root.PublicKeyAlgorithm == x509.MLDSA
	}
	return AlgorithmOfPKIX(der).PostQuantum()
}

// JWT returns the alg of the tokens that a JWT authority of this algorithm signs, or "" if there can be no such
// authority.
func (a Algorithm) JWT() string {
	switch {
	case a == P256:
		return "ES256"
	case a == P384:
		return "ES384"
	case a == MLDSA65:
		return "ML-DSA-65"
	case strings.HasPrefix(string(a), "rsa-"):
		return "RS256"
	}
	return ""
}

// GenerateKey makes a key. It fails for ML-DSA in a program that was built with GOFIPS140=v1.0.0.
func (a Algorithm) GenerateKey() (crypto.Signer, error) {
	switch a {
	case P256:
		return ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	case P384:
		return ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	case Ed25519:
		_, key, err := ed25519.GenerateKey(rand.Reader)
		return key, err
	case RSA2048:
		return rsa.GenerateKey(rand.Reader, 2048)
	case RSA4096:
		return rsa.GenerateKey(rand.Reader, 4096)
	case MLDSA65:
		return mldsa.GenerateKey(mldsa.MLDSA65())
	}
	return nil, fmt.Errorf("%w: unknown key type %.40q", ErrInvalid, string(a))
}

// AuthorityAlgorithms returns the algorithms that an admin can choose for an authority. The first is the default.
func AuthorityAlgorithms() []Algorithm { return []Algorithm{P256, P384, MLDSA65} }

// WorkloadAlgorithms returns the values of an agent's key_type. The first is the default.
func WorkloadAlgorithms() []string {
	return []string{string(P256), string(P384), string(Ed25519), string(RSA2048), string(MLDSA65)}
}

// JWTAlgorithms returns the algorithms that a JWT-SVID may have (JWT-SVID, section 2.1), as the type of a JOSE library.
func JWTAlgorithms[T ~string]() []T {
	return []T{
		"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512",
		"ML-DSA-44", "ML-DSA-65", "ML-DSA-87",
	}
}

// CheckJWTKey accepts a public key that can verify a JWT-SVID.
func CheckJWTKey(pub crypto.PublicKey) error {
	switch pub := pub.(type) {
	case *ecdsa.PublicKey:
		if bits := pub.Params().BitSize; bits < 256 {
			return fmt.Errorf("the elliptic curve is too small (%d bits, the minimum is 256)", bits)
		}
	case *rsa.PublicKey:
		if bits := pub.N.BitLen(); bits < 2048 {
			return fmt.Errorf("the RSA key is too small (%d bits, the minimum is 2048)", bits)
		}
	case *mldsa.PublicKey:
	default:
		return fmt.Errorf("key type %T is not supported for JWT-SVIDs", pub)
	}
	return nil
}

// UsableAlgorithms returns those of AuthorityAlgorithms that this program can use, as members, agents and proxies
// report them before a change of the algorithm.
func UsableAlgorithms() []string {
	usable := []string{string(P256), string(P384)}
	if _, err := mldsa.NewPublicKey(mldsa.MLDSA65(), make([]byte, mldsa.MLDSA65PublicKeySize)); err == nil {
		usable = append(usable, string(MLDSA65))
	}
	return usable
}
