package ca

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
)

// PreparedX509 is an X.509-SVID that was checked and linted, byte by byte as it will be signed, and is not signed
// yet. It is good for one Issue.
type PreparedX509 struct {
	ca     *CA
	issuer *issuer
	tbs    []byte // DER TBSCertificate
	svid   identity.X509SVID
	serial *big.Int
	key    []byte // DER SubjectPublicKeyInfo
	used   atomic.Bool
	// crossSigned says that the chain goes on to earlier roots.
	crossSigned bool
}

// PrepareX509 checks a request and lints the certificate that it would give, without touching a key. The ID must be in
// the trust domain, have a path and not be a member's; the caller has already authorised it. The public key must pass
// CheckPublicKey. A TTL of zero is the default; the certificate never outlives the issuer. Errors wrap
// identity.ErrInvalid, identity.ErrDenied (a member's ID, or one that Config.CheckX509ID refuses) or
// identity.ErrUnavailable (this member cannot sign now).
func (c *CA) PrepareX509(iss identity.Issuance) (*PreparedX509, error) {
	now, is, err := c.issuerFor(iss.ID)
	if err != nil {
		return nil, err
	}
	return c.prepareX509(now, is, iss, identity.MaxX509TTL)
}

// issuerFor returns the time and the current issuer, if a caller may ask for the ID.
func (c *CA) issuerFor(id spiffeid.ID) (now time.Time, is *issuer, err error) {
	if identity.RoleOf(id) == identity.RoleMember {
		return now, nil, fmt.Errorf("preparing X.509-SVID for %s: %w: the SPIFFE ID is reserved for a member of the "+
			"CA cluster", id, identity.ErrDenied)
	}
	if err := c.checkAllowed(id); err != nil {
		return now, nil, fmt.Errorf("preparing X.509-SVID for %.200q: %w", id, err)
	}
	now = c.cfg.Now()
	is, err = c.state.Load().x509(now)
	return now, is, err
}

func (c *CA) checkAllowed(id spiffeid.ID) error {
	if c.cfg.CheckX509ID == nil {
		return nil
	}
	return c.cfg.CheckX509ID(id)
}

func (c *CA) stamp(id spiffeid.ID, tags []uint32) (s revocation.Stamp) {
	if c.cfg.Stamp != nil && identity.RoleOf(id) != identity.RoleMember {
		s = c.cfg.Stamp(id)
		copy(s.Tags[:], tags)
	}
	return s
}

func (c *CA) mark(id spiffeid.ID) (uint64, error) {
	if c.cfg.Mark == nil || identity.RoleOf(id) == identity.RoleMember {
		return 0, nil
	}
	return c.cfg.Mark(id)
}

func (c *CA) prepareX509(now time.Time, is *issuer, iss identity.Issuance,
	maxTTL time.Duration) (*PreparedX509, error) {
	fail := func(err error) (*PreparedX509, error) {
		return nil, fmt.Errorf("preparing X.509-SVID for %.200q: %w", iss.ID, err)
	}
	if err := c.checkID(iss.ID); err != nil {
		return fail(err)
	}
	ttl, err := checkTTL(iss.TTL, c.cfg.X509TTL, maxTTL)
	if err != nil {
		return fail(err)
	}
	names, err := checkDNSNames(iss.DNSNames)
	if err != nil {
		return fail(err)
	}
	addresses, err := identity.ParseIPAddresses(iss.IPAddresses)
	if err != nil {
		return fail(err)
	}
	if iss.CommonName != "" {
		if err := identity.ParseCommonName(iss.CommonName); err != nil {
			return fail(err)
		}
	}
	if err := is.nameRules.check(iss); err != nil {
		return fail(err)
	}
	l := leaf{
		serial:     iss.Basis.Serial(newSerial()),
		notBefore:  times.Later(now.Add(-backdate), is.cert.NotBefore).UTC().Truncate(time.Second),
		notAfter:   times.Earlier(now.Add(ttl), is.cert.NotAfter).UTC().Truncate(time.Second),
		id:         iss.ID.String(),
		dnsNames:   names,
		addresses:  addresses,
		commonName: iss.CommonName,
		adminOnly:  identity.IsPerson(iss.ID),
		digests:    iss.Digests,
	}
	l.subjectSerial = c.subjectSerial(iss)
	l.stamp = c.stamp(iss.ID, iss.Tags)
	if iss.Basis[0] == identity.BasisACME {
		l.issuer = is.cert.Raw
	}
	if l.mark, err = c.mark(iss.ID); err != nil {
		return nil, err
	}
	if l.publicKey, l.keyID, err = encodePublicKey(iss.PublicKey); err != nil {
		return fail(err)
	}
	tbs, err := is.encoder.encode(&l)
	if err != nil {
		return fail(err)
	}
	if err := c.lintLeaf(is, tbs); err != nil {
		return fail(err)
	}
	return &PreparedX509{ca: c, issuer: is, tbs: tbs, serial: l.serial, key: l.publicKey, svid: identity.X509SVID{
		ID: iss.ID, NotBefore: l.notBefore, NotAfter: l.notAfter,
	}}, nil
}

// lintLeaf parses the bytes that will be signed, with a placeholder signature, and lints the result.
func (c *CA) lintLeaf(is *issuer, tbs []byte) error {
	cert, err := x509.ParseCertificate(is.encoder.wrapSigned(tbs, make([]byte, 64)))
	if err != nil {
		return fmt.Errorf("%w: parsing the certificate before signing: %v", identity.ErrInvalid, err)
	}
	if err := asError(Lint(c.cfg.TrustDomain, cert, KindLeaf)); err != nil {
		return err
	}
	if err := checkUnder(cert, is.cert); err != nil {
		return err
	}
	if bytes.Equal(cert.RawSubject, cert.RawIssuer) {
		return fmt.Errorf("%w: cannot issue the certificate, because it has the same subject as its issuer and would "+
			"look self-signed. Use a different common name", identity.ErrInvalid)
	}
	if bytes.Equal(cert.SubjectKeyId, is.authority.cert.SubjectKeyId) {
		return fmt.Errorf("%w: the certificate has the same key as the CA", identity.ErrInvalid)
	}
	return nil
}

// Serial returns the certificate's serial number in hex, for the audit record that precedes the signature.
func (p *PreparedX509) Serial() string { return p.serial.Text(16) }

// PublicKey returns the certified key in PKIX DER. The caller must not modify it.
func (p *PreparedX509) PublicKey() []byte { return p.key }

// NotBefore returns the start of the certificate's validity.
func (p *PreparedX509) NotBefore() time.Time { return p.svid.NotBefore }

// NotAfter returns the certificate's expiry.
func (p *PreparedX509) NotAfter() time.Time { return p.svid.NotAfter }

// Authority is the ID of the x509 authority that it will be under.
func (p *PreparedX509) Authority() string { return p.issuer.authority.id }

// Issue signs what was prepared. Only the first call can succeed. The chain is the leaf, the issuer and, below an
// upstream, the authority and its intermediates, without the roots. The error wraps identity.ErrPrecondition when the
// token was used, and identity.ErrUnavailable when the trust domain has stopped trusting the authority meanwhile: then
// prepare again.
func (p *PreparedX509) Issue() (identity.X509SVID, error) {
	if p == nil || p.issuer == nil {
		return identity.X509SVID{}, errors.New("cannot issue an X.509-SVID that was not prepared with PrepareX509. " +
			"This is a bug in Countersign")
	}
	if p.used.Swap(true) {
		return identity.X509SVID{}, fmt.Errorf("issuing X.509-SVID for %s: %w: the SVID was already issued. Signing "+
			"it twice is a bug in Countersign",
			p.svid.ID, identity.ErrPrecondition)
	}
	st := p.ca.state.Load()
	if !st.vouched[p.issuer.authority.id] {
		return identity.X509SVID{}, fmt.Errorf(
			"issuing X.509-SVID for %s: %w: authority %s is no longer trusted. Try again",
			p.svid.ID, identity.ErrUnavailable, p.issuer.authority.id)
	}
	der, err := p.issuer.sign(p.tbs)
	if err != nil {
		return identity.X509SVID{}, fmt.Errorf("issuing X.509-SVID for %s: %w", p.svid.ID, err)
	}
	svid := p.svid
	svid.Chain = p.issuer.chain(der)
	if p.crossSigned {
		svid.Chain = append(svid.Chain, p.issuer.authority.visitorChain(p.ca.cfg.Now(), st.tainted)...)
	}
	return svid, nil
}

// checkID checks that id may be the subject of an SVID (X509-SVID section 3.1, JWT-SVID section 3.1).
func (c *CA) checkID(id spiffeid.ID) error {
	switch {
	case id.IsZero():
		return fmt.Errorf("%w: no SPIFFE ID", identity.ErrInvalid)
	case id.TrustDomain() != c.cfg.TrustDomain:
		return fmt.Errorf("%w: the SPIFFE ID is not in trust domain %q", identity.ErrInvalid, c.cfg.TrustDomain.Name())
	case id.Path() == "":
		return fmt.Errorf("%w: the SPIFFE ID has no path, which is allowed only for a CA (X509-SVID section 3.1)",
			identity.ErrInvalid)
	case len(id.String()) > 2048:
		return fmt.Errorf("%w: the SPIFFE ID is too long (%d bytes, the limit is 2048)",
			identity.ErrInvalid, len(id.String()))
	}
	return nil
}

func checkTTL(ttl, standard, most time.Duration) (time.Duration, error) {
	if ttl == 0 {
		return standard, nil
	}
	if ttl < identity.MinTTL || ttl > most {
		return 0, fmt.Errorf("%w: TTL %v must be from %v to %v", identity.ErrInvalid, ttl, identity.MinTTL, most)
	}
	return ttl, nil
}

// checkDNSNames drops repetitions, which two templates of an entry may well give.
func checkDNSNames(names []string) ([]string, error) {
	var out []string
	for _, n := range names {
		if err := identity.ParseDNSName(n); err != nil {
			return nil, err
		}
		if !slices.Contains(out, n) {
			out = append(out, n)
		}
		if len(out) > identity.MaxDNSNames {
			return nil, fmt.Errorf("%w: more than %d DNS names", identity.ErrInvalid, identity.MaxDNSNames)
		}
	}
	return out, nil
}
