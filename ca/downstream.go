package ca

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// The default and the maximum lifetime of a downstream cluster's authority.
const (
	DefaultDownstreamTTL = 7 * 24 * time.Hour
	MaxDownstreamTTL     = 30 * 24 * time.Hour
)

// SignDownstream signs the authority of a downstream cluster, directly under the active x509 authority: path length 1.
// A TTL of zero is DefaultDownstreamTTL; a longer one than MaxDownstreamTTL, or than
// the authority has left, is cut short. The subject has the mark of the downstream identity id, by which members
// distinguish that cluster's certificates from their own. The chain excludes the roots. Errors wrap
// identity.ErrInvalid, ErrPrecondition (our own authority's path length is too short) or ErrUnavailable.
func (c *CA) SignDownstream(id spiffeid.ID, pub crypto.PublicKey,
	ttl time.Duration) (cert []byte, chain [][]byte, err error) {
	cert, chain, err = c.signDownstream(id, pub, ttl)
	if err != nil {
		return nil, nil, fmt.Errorf("signing the CA certificate of a downstream cluster: %w", err)
	}
	return cert, chain, nil
}

func (c *CA) signDownstream(id spiffeid.ID, pub crypto.PublicKey, ttl time.Duration) ([]byte, [][]byte, error) {
	if !isCAKey(pub) {
		return nil, nil, fmt.Errorf("%w: %s", identity.ErrInvalid, caKeyRule)
	}
	switch {
	case ttl == 0:
		ttl = DefaultDownstreamTTL
	case ttl < minAuthorityLife:
		return nil, nil, fmt.Errorf("%w: the downstream CA's TTL %v must be at least %v",
			identity.ErrInvalid, ttl, minAuthorityLife)
	}
	ttl = min(ttl, MaxDownstreamTTL)
	c.mu.Lock()
	want, open := c.want.x509, c.want.open
	c.mu.Unlock()
	if want == nil {
		return nil, nil, fmt.Errorf("%w: this member has no active x509 authority. To see the authorities, run: "+
			"`countersign authority list`", identity.ErrUnavailable)
	}
	now := c.cfg.Now()
	above, err := parseAuthority(c.cfg.TrustDomain, want, now)
	if err != nil {
		return nil, nil, fmt.Errorf("using authority %s: %w", want.ID, err)
	}
	if above.end.Sub(now) < minAuthorityLife {
		return nil, nil, fmt.Errorf("%w: authority %s is about to expire, at %v. Rotate the upstream cluster's "+
			"X.509 authority first",
			identity.ErrUnavailable, want.ID, above.end)
	}
	if n := above.cert.MaxPathLen; n >= 0 && n < 2 && (n > 0 || above.cert.MaxPathLenZero) {
		return nil, nil, fmt.Errorf("%w: this cluster's CA certificate has a path length of %d, but needs at least 2 "+
			"to sign a downstream CA. Put the downstream cluster directly under this cluster's upstream CA instead",
			identity.ErrPrecondition, n)
	}
	// As for an issuer, rehearse with an untrusted key before opening the authority's key.
	stand, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generating a test key: %w", err)
	}
	shadow := *above.cert
	shadow.PublicKey = stand.Public()
	tmpl, err := c.downstreamTemplate(id, now, ttl, above)
	if err != nil {
		return nil, nil, err
	}
	if _, err := c.signBelow(tmpl, &shadow, pub, stand); err != nil {
		return nil, nil, fmt.Errorf("signing a test certificate: %w", err)
	}
	signer, err := openSigner(want, above.cert.PublicKey, open)
	if err != nil {
		return nil, nil, err
	}
	cert, err := c.signBelow(tmpl, above.cert, pub, signer)
	if err != nil {
		return nil, nil, err
	}
	c.cfg.Log.Info("signed the CA certificate of a downstream cluster",
		"authority", want.ID, "serial", cert.SerialNumber.Text(16), "not_after", cert.NotAfter)
	return cert.Raw, append([][]byte(nil), above.intermediates...), nil
}

func (c *CA) downstreamTemplate(id spiffeid.ID, now time.Time, ttl time.Duration,
	above *authority) (*x509.Certificate, error) {
	td := c.cfg.TrustDomain
	tmpl := caTemplate(td, td.Name(),
		times.Later(now.Add(-backdate), above.cert.NotBefore), times.Earlier(now.Add(ttl), above.end))
	tmpl.MaxPathLen = 1
	tmpl.Subject.OrganizationalUnit = []string{identity.BelowMark(id)}
	if c.cfg.NameConstraint {
		addConstraint(tmpl, td)
	}

	chain, err := nameconstraint.ChainOf(above.record)
	if err != nil {
		return nil, fmt.Errorf("parsing the chain of authority %s: %w", above.id, err)
	}
	if nameconstraint.ExcludesCommonName(chain, tmpl) {
		tmpl.Subject.CommonName = nameconstraint.AuthorityName(td.Name())
	}
	return tmpl, nil
}

func (c *CA) signBelow(tmpl, parent *x509.Certificate, pub crypto.PublicKey,
	signer crypto.Signer) (*x509.Certificate, error) {
	cert, err := signCA(tmpl, parent, pub, signer)
	if err != nil {
		return nil, err
	}
	if err := asError(append(Lint(c.cfg.TrustDomain, cert, KindAuthority),
		lintDownstream(c.cfg.TrustDomain, cert)...)); err != nil {
		return nil, err
	}
	if err := checkUnder(cert, parent); err != nil {
		return nil, err
	}
	return cert, nil
}
