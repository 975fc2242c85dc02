package node

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

// Limits of an x509pop exchange.
const (
	ChallengeBytes = 32
	maxChain       = 8
	maxCertBytes   = 16 << 10
	maxSignature   = 1 << 10 // RSA-8192
	minRSABits     = 2048
	maxRSABits     = 8192
)

// X509PopProver proves a node by a certificate that it already has, and by possession of its key.
type X509PopProver struct {
	// Load returns the chain (DER, leaf first) and the leaf's key.
	Load func() ([][]byte, crypto.Signer, error)
}

func (*X509PopProver) String() string { return "x509pop certificate" }

// Prove implements Prover.
func (p *X509PopProver) Prove(_ context.Context, publicKey []byte) (*nodev1.AttestRequest_Begin, Responder, error) {
	chain, key, err := p.Load()
	if err != nil {
		return nil, nil, fmt.Errorf("reading the x509pop certificate and key: %w", err)
	}
	begin := &nodev1.AttestRequest_Begin{
		Evidence: &nodev1.AttestRequest_Begin_X509Pop{X509Pop: &nodev1.AttestRequest_X509Pop{Chain: chain}},
	}
	return begin, func(challenge []byte) ([]byte, error) { return SignX509Pop(key, challenge, publicKey) }, nil
}

// X509PopVerifier accepts a node that holds the key of a certificate under Roots.
type X509PopVerifier struct {
	Roots *x509.CertPool
	// KubeCluster is the cluster whose nodes the common names identify. If it is empty, the agents serve no pods.
	KubeCluster string
}

// Kind implements Verifier.
func (X509PopVerifier) Kind() Kind { return kindNamed(KindX509Pop) }

// Verify implements Verifier.
func (v X509PopVerifier) Verify(_ context.Context, r Request) (Facts, error) {
	chain := r.Begin.GetX509Pop().GetChain()
	// An untrusted chain is refused before the caller gets a challenge.
	if _, err := VerifyX509PopChain(chain, v.Roots, r.Now()); err != nil {
		return Facts{}, err
	}
	challenge := Challenge()
	proof, err := r.Challenge(challenge)
	if err != nil {
		return Facts{}, err
	}
	cn, fingerprint, err := VerifyX509Pop(chain, v.Roots, challenge, r.Begin.PublicKey, proof, r.Now())
	if err != nil {
		return Facts{}, err
	}
	return x509PopFacts(v.KubeCluster, cn, fingerprint), nil
}

// X509PopAgent is the record of the agent that proved the key of a certificate: ID
// /countersign/agent/x509pop/FINGERPRINT, with cn and fingerprint as VerifyX509Pop returned them. cluster is the
// kube cluster whose nodes hold such certificates, as the member is configured; empty: the agents serve no pods.
// The agent may speak for the Kubernetes node that the common name names, and only if that is one DNS label:
// nothing else in a certificate's subject was meant as a node name.
func X509PopAgent(td spiffeid.TrustDomain, cluster, cn, fingerprint string, now time.Time) (identity.Agent, error) {
	return kindNamed(KindX509Pop).Agent(td, x509PopFacts(cluster, cn, fingerprint), now)
}

func x509PopFacts(cluster, cn, fingerprint string) Facts {
	f := Facts{Name: []string{fingerprint}}
	if name := NodeNameFromCN(cn); cluster != "" && name != "" {
		f.KubeCluster, f.KubeNode = cluster, name
	}
	if s, err := identity.ParseSelector("agent:x509-cn:" + cn); err == nil {
		f.Selectors = []string{string(s)}
	}
	return f
}

// no length limit here: counted repetition would cost agents memory
var dnsLabel = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?$`)

// NodeNameFromCN is the node that a certificate's common name names: the common name itself if it is one
// lower-case DNS label (RFC 1123, at the most 63 bytes), else empty.
func NodeNameFromCN(cn string) string {
	if len(cn) > 63 || !dnsLabel.MatchString(cn) {
		return ""
	}
	return cn
}

// popDomain provides domain separation for these signatures. The NUL keeps the following bytes from being read as part
// of it.
const popDomain = "countersign x509pop 1\x00"

// Challenge makes the random bytes that one x509pop proof must cover. The caller uses it for one proof, once.
func Challenge() []byte {
	b := make([]byte, ChallengeBytes)
	rand.Read(b) // never fails (crypto/rand)
	return b
}

// popMessage returns the message to sign. It has a fixed length after the domain, so no two (challenge, key) pairs give
// the same bytes. It covers the SVID's public key, so an attacker that relays a challenge to a node gets a proof only
// for the node's key.
func popMessage(challenge, publicKey []byte) []byte {
	h := sha256.Sum256(publicKey)
	m := append([]byte(popDomain), challenge...)
	return append(m, h[:]...)
}

// SignX509Pop is the client's half: the proof that it holds the certificate's key, for one challenge and for the
// public key (PKIX, DER) that the agent's SVID is to have. The key is RSA (PSS), ECDSA or Ed25519.
func SignX509Pop(key crypto.Signer, challenge, publicKey []byte) ([]byte, error) {
	if len(challenge) != ChallengeBytes {
		return nil, fmt.Errorf(
			"%w: the x509pop challenge has %d bytes (expected %d). Check that the server is a Countersign member",
			identity.ErrInvalid, len(challenge), ChallengeBytes)
	}
	if err := checkPopKey(key.Public()); err != nil {
		return nil, fmt.Errorf("signing the x509pop challenge: %w", err)
	}
	m := popMessage(challenge, publicKey)
	digest := sha256.Sum256(m)
	var sig []byte
	var err error
	switch key.Public().(type) {
	case ed25519.PublicKey:
		sig, err = key.Sign(rand.Reader, m, crypto.Hash(0))
	case *rsa.PublicKey:
		sig, err = key.Sign(rand.Reader, digest[:],
			&rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: crypto.SHA256})
	default:
		sig, err = key.Sign(rand.Reader, digest[:], crypto.SHA256)
	}
	if err != nil {
		return nil, fmt.Errorf("signing the x509pop challenge: %w", err)
	}
	return sig, nil
}

func checkPopKey(pub crypto.PublicKey) error {
	switch k := pub.(type) {
	case ed25519.PublicKey, *ecdsa.PublicKey:
		return nil
	case *rsa.PublicKey:
		if n := k.N.BitLen(); n < minRSABits || n > maxRSABits {
			return fmt.Errorf("%w: the RSA key has %d bits (expected %d to %d)",
				identity.ErrInvalid, n, minRSABits, maxRSABits)
		}
		return nil
	}
	return fmt.Errorf("%w: unsupported key type %T (expected RSA, ECDSA or Ed25519)", identity.ErrInvalid, pub)
}

// VerifyX509Pop is the member's half. The chain (DER, leaf first) must lead to one of the roots, be valid at now, and
// allow client authentication. The leaf's key must have signed challenge and publicKey (PKIX, DER, of the requested
// SVID).
//
// It returns the leaf's unchecked common name (see NodeNameFromCN), and the SHA-256 of its TBSCertificate in hex. The
// hash excludes the certificate's signature: ECDSA signatures are malleable, so a banned agent could otherwise return
// as a new one.
//
// The error wraps identity.ErrInvalid for malformed input, identity.ErrUnauthenticated for a wrong proof, and
// identity.ErrPrecondition if the member has no roots.
func VerifyX509Pop(chain [][]byte, roots *x509.CertPool, challenge, publicKey, signature []byte,
	now time.Time) (cn, fingerprint string, err error) {
	leaf, err := VerifyX509PopChain(chain, roots, now)
	if err != nil {
		return "", "", err
	}
	if len(challenge) != ChallengeBytes || len(publicKey) == 0 || len(publicKey) > identity.MaxPublicKeyBytes ||
		len(signature) == 0 || len(signature) > maxSignature {
		return "", "", fmt.Errorf(
			"%w: the agent sent a malformed x509pop proof (challenge %d, public key %d, signature %d bytes). Check "+
				"that the agent is a genuine Countersign release",
			identity.ErrInvalid, len(challenge), len(publicKey), len(signature))
	}
	m := popMessage(challenge, publicKey)
	digest := sha256.Sum256(m)
	ok := false
	switch k := leaf.PublicKey.(type) {
	case ed25519.PublicKey:
		ok = ed25519.Verify(k, m, signature)
	case *ecdsa.PublicKey:
		ok = ecdsa.VerifyASN1(k, digest[:], signature)
	case *rsa.PublicKey:
		ok = rsa.VerifyPSS(k, crypto.SHA256, digest[:], signature,
			&rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash}) == nil
	}
	if !ok {
		return "", "", fmt.Errorf("%w: the signature on the x509pop challenge does not match the certificate of %q. "+
			"Check that the agent's key file belongs to its certificate",
			identity.ErrUnauthenticated, leaf.Subject.CommonName)
	}
	return leaf.Subject.CommonName, X509PopFingerprint(leaf), nil
}

// VerifyX509PopChain does the checks of VerifyX509Pop on the certificates alone, so that a member can refuse a stranger
// before it makes a challenge.
func VerifyX509PopChain(chain [][]byte, roots *x509.CertPool, now time.Time) (*x509.Certificate, error) {
	if roots == nil || roots.Equal(x509.NewCertPool()) {
		return nil, fmt.Errorf("%w: this member has no x509pop roots. Set x509pop.ca_file to the CA that issues the "+
			"nodes' certificates", identity.ErrPrecondition)
	}
	if len(chain) == 0 || len(chain) > maxChain {
		return nil, fmt.Errorf("%w: the x509pop chain has %d certificates (expected 1 to %d)",
			identity.ErrInvalid, len(chain), maxChain)
	}
	certs := make([]*x509.Certificate, len(chain))
	for i, der := range chain {
		if len(der) > maxCertBytes {
			return nil, fmt.Errorf("%w: certificate %d of the x509pop chain is too large (%d bytes, the limit is %d)",
				identity.ErrInvalid, i+1, len(der), maxCertBytes)
		}
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("%w: cannot parse certificate %d of the x509pop chain: %v",
				identity.ErrInvalid, i+1, err)
		}
		// Check every key before any signature, because verifying with an attacker's 100000-bit RSA key is slow.
		if err := checkPopKey(c.PublicKey); err != nil {
			return nil, fmt.Errorf("checking certificate %d of the x509pop chain: %w", i+1, err)
		}
		certs[i] = c
	}
	leaf := certs[0]
	if leaf.IsCA || leaf.KeyUsage != 0 && leaf.KeyUsage&x509.KeyUsageDigitalSignature == 0 {
		return nil, fmt.Errorf("%w: the x509pop certificate of %q is the wrong kind of certificate. Use a leaf "+
			"certificate with key usage digitalSignature, not a CA certificate",
			identity.ErrUnauthenticated, leaf.Subject.CommonName)
	}
	// The nodes' roots may also be above a trust domain. An entry's common name must not make a workload a node.
	isSVID := slices.ContainsFunc(leaf.URIs, func(u *url.URL) bool { return u.Scheme == "spiffe" })
	if isSVID && leaf.Subject.CommonName != "" && slices.Contains(leaf.Issuer.Organization, "Countersign") {
		return nil, fmt.Errorf("%w: the x509pop certificate of %q is a workload's SVID. Use a certificate from the "+
			"nodes' CA", identity.ErrUnauthenticated, leaf.Subject.CommonName)
	}
	pool := certfile.PoolOf(certs[1:])
	if _, err := leaf.Verify(x509.VerifyOptions{
		Roots: roots, Intermediates: pool, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}); err != nil {
		return nil, fmt.Errorf("%w: cannot verify the x509pop certificate of %q (%v). It must chain to this member's "+
			"x509pop roots, be valid now, and allow client authentication",
			identity.ErrUnauthenticated, leaf.Subject.CommonName, err)
	}
	return leaf, nil
}
