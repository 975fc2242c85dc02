package ca

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"fmt"
	"math/big"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// checkTrustDomain refuses the few trust domain names that SPIFFE allows and RFC 5280 section 4.2.1.10 cannot put
// into a URI name constraint: certificates under such an issuer verify nowhere.
func checkTrustDomain(td spiffeid.TrustDomain) error {
	name := td.Name()
	switch {
	case td.IsZero():
		return fmt.Errorf("%w: no trust domain", identity.ErrInvalid)
	case net.ParseIP(name) != nil:
		return fmt.Errorf("%w: trust domain %q is an IP address, which X.509 name constraints do not support. Use a "+
			"name such as example.org", identity.ErrInvalid, name)
	case strings.HasPrefix(name, "."), strings.HasSuffix(name, "."), strings.Contains(name, ".."):
		return fmt.Errorf("%w: trust domain %q has an empty label (a leading, trailing or doubled dot), which X.509 "+
			"name constraints do not support. Use a name such as example.org", identity.ErrInvalid, name)
	}
	return nil
}

// NewX509Authority makes a root of the trust domain: self-signed, valid from shortly before now until now+ttl.
// The record is active and has no SealedKey: seal pkcs8 (PKCS #8 DER) into it, and clear pkcs8.
func NewX509Authority(td spiffeid.TrustDomain, alg identity.Algorithm, ttl time.Duration,
	now time.Time) (a identity.Authority, pkcs8 []byte, err error) {
	key, err := alg.GenerateKey()
	if err != nil {
		return a, nil, fmt.Errorf("creating an X.509 authority: %w", err)
	}
	defer clearKey(key)
	if a, err = newRoot(td, key, ttl, now); err != nil {
		return a, nil, fmt.Errorf("creating an X.509 authority: %w", err)
	}
	return newAuthority(a, key)
}

// NewX509AuthorityAt makes a root of the trust domain, as NewX509Authority does, with a key that stays where it is: in
// the KMS or HSM at uri, which every member must be able to use. The record is active.
// Errors wrap identity.ErrInvalid where the key or the URI is at fault, and otherwise the signer's error.
func NewX509AuthorityAt(td spiffeid.TrustDomain, signer crypto.Signer, uri string, ttl time.Duration,
	now time.Time) (identity.Authority, error) {
	if uri == "" || signer == nil {
		return identity.Authority{}, fmt.Errorf("%w: the authority's signing key or its URI is missing. This is a "+
			"bug in the calling program", identity.ErrInvalid)
	}
	a, err := newRoot(td, signer, ttl, now)
	if err != nil {
		return a, fmt.Errorf("creating an X.509 authority with the key at %s: %w", uri, err)
	}
	a.KeyURI = uri
	return a, nil
}

// newRoot returns the record of a self-signed authority, without its private key.
func newRoot(td spiffeid.TrustDomain, key crypto.Signer, ttl time.Duration,
	now time.Time) (a identity.Authority, err error) {
	if err := checkAuthorityTTL(td, ttl); err != nil {
		return a, err
	}
	if !isCAKey(key.Public()) {
		return a, fmt.Errorf("%w: %s", identity.ErrInvalid, caKeyRule)
	}
	tmpl := caTemplate(td, td.Name(), now.Add(-backdate), now.Add(ttl))
	cert, err := signCA(tmpl, tmpl, key.Public(), key)
	if err != nil {
		return a, err
	}
	// Nobody trusts the key yet, so here the lint may come after the signature.
	if err := asError(Lint(td, cert, KindRoot)); err != nil {
		return a, err
	}
	return x509Record(cert), nil
}

// signCA signs the certificate of a CA. x509 verifies the signature, so a KMS that signs with another key is found out.
func signCA(tmpl, parent *x509.Certificate, pub crypto.PublicKey, signer crypto.Signer) (*x509.Certificate, error) {
	var err error
	if _, tmpl.SubjectKeyId, err = encodePublicKey(pub); err != nil {
		return nil, err
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, parent, pub, signer)
	if err != nil {
		return nil, fmt.Errorf("signing: %w", err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parsing the signed certificate: %w", err)
	}
	return cert, nil
}

// x509Record is an active authority's record, without its private key.
func x509Record(cert *x509.Certificate) identity.Authority {
	return identity.Authority{
		ID:        hex.EncodeToString(cert.SubjectKeyId),
		Kind:      identity.AuthorityX509,
		State:     identity.AuthorityActive,
		Cert:      cert.Raw,
		PublicKey: cert.RawSubjectPublicKeyInfo,
		NotBefore: cert.NotBefore,
		NotAfter:  cert.NotAfter,
	}
}

func checkAuthorityTTL(td spiffeid.TrustDomain, ttl time.Duration) error {
	if err := checkTrustDomain(td); err != nil {
		return err
	}
	if ttl < identity.MinTTL {
		return fmt.Errorf("%w: the CA certificate's TTL %v must be at least %v",
			identity.ErrInvalid, ttl, identity.MinTTL)
	}
	return nil
}

// NewJWTAuthority makes a JWT signing key of the trust domain, to be used from now until now+ttl. The record is active
// and has no SealedKey: seal pkcs8 (PKCS #8 DER) into it, and clear pkcs8.
func NewJWTAuthority(alg identity.Algorithm, ttl time.Duration,
	now time.Time) (a identity.Authority, pkcs8 []byte, err error) {
	if alg.JWT() == "" {
		return a, nil, fmt.Errorf("creating a JWT authority: %w: a key of type %q cannot sign JWT-SVIDs",
			identity.ErrInvalid, alg)
	}
	if ttl < identity.MinTTL {
		return a, nil, fmt.Errorf("creating a JWT authority: %w: TTL %v must be at least %v",
			identity.ErrInvalid, ttl, identity.MinTTL)
	}
	key, err := alg.GenerateKey()
	if err != nil {
		return a, nil, fmt.Errorf("generating the key of a JWT authority: %w", err)
	}
	defer clearKey(key)
	return newAuthority(identity.Authority{
		Kind:      identity.AuthorityJWT,
		NotBefore: now.Add(-backdate).UTC().Truncate(time.Second),
		NotAfter:  now.Add(ttl).UTC().Truncate(time.Second),
	}, key)
}

// newAuthority completes an active authority's record with its key. A jwt authority's ID comes from the key.
func newAuthority(a identity.Authority, key crypto.Signer) (identity.Authority, []byte, error) {
	var err error
	a.State = identity.AuthorityActive
	if a.PublicKey, err = x509.MarshalPKIXPublicKey(key.Public()); err != nil {
		return identity.Authority{}, nil, fmt.Errorf("encoding the authority's public key: %w", err)
	}
	if a.Kind == identity.AuthorityJWT {
		sum := sha256.Sum256(a.PublicKey)
		a.ID = hex.EncodeToString(sum[:16])
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return identity.Authority{}, nil, fmt.Errorf("encoding the authority's key: %w", err)
	}
	return a, pkcs8, nil
}

// clearKey clears a key that was only needed to be sealed. The caller must own the key and must not sign with it
// afterwards. Go may hold further copies that cannot be reached.
func clearKey(key crypto.PrivateKey) {
	switch key := key.(type) {
	case *ecdsa.PrivateKey:
		//lint:ignore SA1019 there is no other way to clear it
		clear(key.D.Bits())
	case *mldsa.PrivateKey:
		*key = mldsa.PrivateKey{}
	case *rsa.PrivateKey:
		clear(key.D.Bits())
		for _, p := range append([]*big.Int{key.Precomputed.Dp, key.Precomputed.Dq, key.Precomputed.Qinv},
			key.Primes...) {
			if p != nil {
				clear(p.Bits())
			}
		}
	}
}

// caTemplate is a CA certificate of the trust domain: its SPIFFE ID has no path (X509-SVID section 3.2). The subject is
// there because RFC 5280 section 4.1.2.6 wants a CA to have one, and its serial number is random, so that verifiers
// that look issuers up by name never find two candidates.
func caTemplate(td spiffeid.TrustDomain, name string, notBefore, notAfter time.Time) *x509.Certificate {
	var unique [8]byte
	rand.Read(unique[:])
	return &x509.Certificate{
		SerialNumber: newSerial(),
		Subject: pkix.Name{
			Organization: []string{identity.Organization},
			CommonName:   name[:min(len(name), 64)], // RFC 5280 appendix A: ub-common-name
			SerialNumber: hex.EncodeToString(unique[:]),
		},
		NotBefore:             notBefore.UTC().Truncate(time.Second),
		NotAfter:              notAfter.UTC().Truncate(time.Second),
		KeyUsage:              x509.KeyUsageCertSign,
		BasicConstraintsValid: true,
		IsCA:                  true,
		URIs:                  []*url.URL{td.ID().URL()},
	}
}

// newSerial is a random positive number of 128 bits.
func newSerial() *big.Int {
	for {
		var b [16]byte
		rand.Read(b[:])
		if n := new(big.Int).SetBytes(b[:]); n.BitLen() >= minSerialBits {
			return n
		}
	}
}

// openSigner opens an authority's signer and checks that its public key matches the record.
func openSigner(a *identity.Authority, pub crypto.PublicKey,
	open func(identity.Authority) (crypto.Signer, error)) (crypto.Signer, error) {
	if open == nil {
		return nil, fmt.Errorf("%w: no function is configured to load the authority's private key. This is a bug in "+
			"the calling program", identity.ErrInvalid)
	}
	signer, err := open(*a)
	if err != nil {
		return nil, fmt.Errorf("loading the authority's private key: %w", err)
	}
	if signer == nil {
		return nil, fmt.Errorf("%w: the function that loads the authority's private key returned no key. This is a "+
			"bug in the calling program", identity.ErrInvalid)
	}
	if !isKeyOf(signer, pub) {
		return nil, fmt.Errorf("%w: the authority's private key does not match its stored public key, so the "+
			"authority cannot sign. If the key is in a KMS or HSM, check whether it was replaced",
			identity.ErrInvalid)
	}
	return signer, nil
}

func isKeyOf(signer crypto.Signer, pub crypto.PublicKey) bool {
	own, ok := signer.Public().(interface{ Equal(crypto.PublicKey) bool })
	return ok && own.Equal(pub)
}

const caKeyRule = "a CA key must be P-256, P-384 or ML-DSA-65"

func isCAKey(pub crypto.PublicKey) bool {
	return CheckPublicKey(pub) == nil && slices.Contains(identity.AuthorityAlgorithms(), identity.AlgorithmOf(pub))
}
