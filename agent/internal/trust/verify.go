package trust

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/times"
)

// ErrNotYetValid marks a certificate that begins too far in the future, and will be usable once the clock is right.
var ErrNotYetValid = errors.New("not valid yet")

// maxIssuers bounds the issuer chains remembered as verified: members have one each, replaced once a day.
const maxIssuers = 64

type verifiedIssuer struct {
	pool      *x509.CertPool
	authority string // ID of the one that signed it
	notAfter  time.Time
}

// verifiedSVID is what verifySVID found; authority is the ID of the x509 authority that it is under.
type verifiedSVID struct {
	id        spiffeid.ID
	leaf      *x509.Certificate
	authority string
}

// verifySVID checks a chain as issued to the agent for the public key: live at now or in a moment, not a CA's, its one
// URI SAN an ID of the trust domain, leading to the bundle (X509-SVID sections 2 to 5).
func (t *Bundles) verifySVID(chain [][]byte, public []byte, now time.Time) (verifiedSVID, error) {
	var none verifiedSVID
	if len(chain) == 0 {
		return none, fmt.Errorf("%w: no certificate", fault.ErrBadResponse)
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return none, fmt.Errorf("%w: parsing the leaf: %v", fault.ErrBadResponse, err)
	}
	if !bytes.Equal(leaf.RawSubjectPublicKeyInfo, public) {
		return none, fmt.Errorf("%w: the certificate does not match the private key", fault.ErrBadResponse)
	}
	id, err := x509svid.IDFromCert(leaf)
	if err != nil {
		return none, fmt.Errorf("%w: %v", fault.ErrBadResponse, err)
	}
	if id.TrustDomain() != t.Domain {
		return none, fmt.Errorf("%w: the agent rejected the SVID for %s, because that ID is not in trust domain %q",
			fault.ErrBadResponse, id, t.Domain)
	}
	if leaf.IsCA || leaf.KeyUsage&(x509.KeyUsageCertSign|x509.KeyUsageCRLSign) != 0 ||
		leaf.KeyUsage&x509.KeyUsageDigitalSignature == 0 {
		return none, fmt.Errorf("%w: the certificate of %s is not a valid leaf SVID. It is a CA certificate, or has "+
			"the wrong key usage",
			fault.ErrBadResponse, id)
	}
	if clock.InFuture(leaf.NotBefore, now) {
		return none, fmt.Errorf("%w: %w: the certificate of %s%s",
			fault.ErrBadResponse, ErrNotYetValid, id, clock.Hint(leaf, now))
	}
	now = clock.VerifyTime(leaf.NotBefore, now)
	issuer, err := t.issuer(chain[1:], now)
	if err != nil {
		return none, err
	}
	if _, err := leaf.Verify(x509.VerifyOptions{
		Roots: issuer.pool, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	}); err != nil {
		return none, fmt.Errorf("%w: cannot verify the certificate of %s: %v%s",
			fault.ErrBadResponse, id, err, clock.Hint(leaf, now))
	}
	if len(chain) == 1 {
		issuer.authority = hex.EncodeToString(leaf.AuthorityKeyId)
	}
	return verifiedSVID{id: id, leaf: leaf, authority: issuer.authority}, nil
}

// VerifyWorkload verifies a workload's SVID and completes it from the certificate, whose times are authoritative.
func (t *Bundles) VerifyWorkload(s *identity.X509SVID, key KeyPair, now time.Time) error {
	got, err := t.verifySVID(s.Chain, key.Public, now)
	if err != nil {
		return err
	}
	if got.id != s.ID {
		return fmt.Errorf("%w: the issued certificate is for %s instead of %s. This is probably a bug in Countersign",
			fault.ErrBadResponse, got.id, s.ID)
	}
	if _, err := identity.ParseWorkloadID(t.Domain, got.id.String()); err != nil {
		return fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
	}
	if len(s.Hint) > identity.MaxHintBytes {
		return fmt.Errorf("%w: the SVID's hint is too long (%d bytes, the limit is %d). This is probably a bug in "+
			"Countersign", fault.ErrBadResponse, len(s.Hint), identity.MaxHintBytes)
	}
	s.Key, s.NotBefore, s.NotAfter, s.Authority = key.Private, got.leaf.NotBefore, got.leaf.NotAfter, got.authority
	return nil
}

// issuer verifies the chain above a leaf and caches the result, so that a leaf costs one signature check instead of
// two.
func (t *Bundles) issuer(chain [][]byte, now time.Time) (verifiedIssuer, error) {
	var none verifiedIssuer
	if len(chain) == 0 {
		return verifiedIssuer{pool: t.roots}, nil
	}
	h := sha256.New()
	for _, der := range chain {
		fmt.Fprintf(h, "%d:", len(der))
		h.Write(der)
	}
	key := [sha256.Size]byte(h.Sum(nil))
	t.mu.Lock()
	defer t.mu.Unlock()
	if v, ok := t.issuers[key]; ok && now.Before(v.notAfter) {
		return v, nil
	}
	certs, err := ParseChain(chain)
	if err != nil {
		return none, fmt.Errorf("%w: %v", fault.ErrBadResponse, err)
	}
	path, err := certs[0].Verify(x509.VerifyOptions{
		Roots: t.roots, Intermediates: certfile.PoolOf(certs[1:]), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	if err != nil || !certs[0].IsCA {
		return none, fmt.Errorf("%w: the SVID's issuer does not chain to the bundle of %q (%v)",
			fault.ErrBadResponse, t.Domain, err)
	}
	v := verifiedIssuer{
		pool: certfile.PoolOf(certs[:1]), authority: hex.EncodeToString(certs[0].AuthorityKeyId),
		notAfter: certs[0].NotAfter,
	}
	for _, c := range path[0] {
		v.notAfter = times.Earlier(v.notAfter, c.NotAfter)
	}
	if len(t.issuers) >= maxIssuers {
		clear(t.issuers)
	}
	t.issuers[key] = v
	return v, nil
}

// ParseChain parses DER certificates.
func ParseChain(chain [][]byte) ([]*x509.Certificate, error) {
	out := make([]*x509.Certificate, len(chain))
	for i, der := range chain {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("parsing certificate %d: %w", i+1, err)
		}
		out[i] = c
	}
	return out, nil
}
