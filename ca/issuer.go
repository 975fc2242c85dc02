package ca

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// issuer is this member's intermediate. Only long ever changes. Its key is in memory alone, and is left to the garbage
// collector with it, since a signature may still be under way when it is replaced.
type issuer struct {
	authority *authority
	cert      *x509.Certificate
	key       crypto.Signer // of the authority's algorithm
	encoder   *leafEncoder
	nameRules *nameRules // nil: any name will do
	renewAt   time.Time
	long      longIssuer
}

// memberCert holds this member's own certificates.
type memberCert struct {
	tls     *tls.Certificate
	signing *tls.Certificate // see SigningCertificate
	renewAt time.Time
}

func (is *issuer) due() time.Time {
	if is == nil {
		return time.Time{}
	}
	return is.renewAt
}

// chain returns the leaf and its intermediates, without the roots.
func (is *issuer) chain(leaf []byte) [][]byte {
	return append([][]byte{leaf, is.cert.Raw}, is.authority.intermediates...)
}

func (m *memberCert) due() time.Time {
	if m == nil {
		return time.Time{}
	}
	return m.renewAt
}

// halfLife returns the midpoint between now and end.
func halfLife(now, end time.Time) time.Time { return now.Add(end.Sub(now) / 2) }

// makeIssuer makes a key and has the authority sign a certificate for it.
func (c *CA) makeIssuer(now time.Time, a *identity.Authority, ttl time.Duration) (*issuer, error) {
	above, err := parseAuthority(c.cfg.TrustDomain, a, now)
	if err != nil {
		return nil, err
	}
	// Rehearse with an untrusted key, so that the authority's key is not opened for a certificate that fails the lint.
	stand, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generating a test key: %w", err)
	}
	shadow := *above.cert
	shadow.PublicKey = stand.Public()
	if _, _, err := c.signIssuer(now, ttl, &shadow, above.end, stand); err != nil {
		return nil, fmt.Errorf("signing a test certificate: %w", err)
	}
	signer, err := openSigner(a, above.cert.PublicKey, c.want.open)
	if err != nil {
		return nil, err
	}
	cert, key, err := c.signIssuer(now, ttl, above.cert, above.end, signer)
	if err != nil {
		return nil, err
	}
	rules, err := above.nameRules()
	if err != nil {
		return nil, fmt.Errorf("reading the name constraints of the CA chain: %w", err)
	}
	return &issuer{
		authority: above, cert: cert, key: key,
		encoder: newLeafEncoder(cert), nameRules: rules, renewAt: halfLife(now, cert.NotAfter),
	}, nil
}

// signIssuer makes an issuer with path length 0 and parent's algorithm. It expires no later than end, the expiry of
// parent's chain.
func (c *CA) signIssuer(now time.Time, ttl time.Duration, parent *x509.Certificate, end time.Time,
	signer crypto.Signer) (*x509.Certificate, crypto.Signer, error) {
	tmpl := caTemplate(c.cfg.TrustDomain, nameconstraint.IssuerName(c.cfg.MemberName),
		times.Later(now.Add(-backdate), parent.NotBefore), times.Earlier(now.Add(ttl), end))
	tmpl.MaxPathLenZero = true
	if c.cfg.NameConstraint {
		addConstraint(tmpl, c.cfg.TrustDomain)
	}
	key, err := identity.AlgorithmOf(parent.PublicKey).GenerateKey()
	if err != nil {
		return nil, nil, fmt.Errorf("generating the key of the issuing CA: %w", err)
	}
	cert, err := signCA(tmpl, parent, key.Public(), signer)
	if err != nil {
		return nil, nil, fmt.Errorf("signing the issuing CA certificate: %w", err)
	}
	if err := asError(Lint(c.cfg.TrustDomain, cert, KindIssuer)); err != nil {
		return nil, nil, err
	}
	if err := checkUnder(cert, parent); err != nil {
		return nil, nil, fmt.Errorf("signing the issuing CA certificate: %w", err)
	}
	return cert, key, nil
}

// makeMember issues this member's own X.509-SVIDs.
func (c *CA) makeMember(now time.Time, is *issuer) (*memberCert, error) {
	signing, err := c.makeOwn(now, is, nil)
	if err != nil {
		return nil, err
	}
	m := &memberCert{tls: signing, signing: signing, renewAt: halfLife(now, signing.Leaf.NotAfter)}
	if c.cfg.MemberKey != nil {
		m.tls, err = c.makeOwn(now, is, c.cfg.MemberKey)
	}
	return m, err
}

// makeOwn issues one of the member's SVIDs, for a new key if key is nil, and verifies it as a peer would. That also
// proves once per issuer that its signatures are valid, so Issue need not verify each one.
func (c *CA) makeOwn(now time.Time, is *issuer, key *ecdsa.PrivateKey) (*tls.Certificate, error) {
	var err error
	if key == nil {
		if key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
			return nil, fmt.Errorf("generating the key: %w", err)
		}
	}
	p, err := c.prepareX509(now, is, identity.Issuance{ID: c.member, PublicKey: key.Public()}, identity.MaxX509TTL)
	if err != nil {
		return nil, err
	}
	der, err := is.sign(p.tbs)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parsing the signed certificate: %w", err)
	}
	if err := is.authority.verifyLeaf(now, leaf, is.cert); err != nil {
		return nil, fmt.Errorf("verifying the signed certificate: %w", err)
	}
	if !bytes.Equal(leaf.RawTBSCertificate, p.tbs) {
		return nil, errors.New("the signed certificate differs from the certificate that was prepared for signing. " +
			"This is a bug in Countersign")
	}
	chain := is.chain(der)
	return &tls.Certificate{
		Certificate: append(chain, is.authority.pinChain(len(slices.Concat(chain...)))...),
		PrivateKey:  key,
		Leaf:        leaf,
	}, nil
}
