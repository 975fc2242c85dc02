package ca

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/times"
)

// The limits of an upstream's response. Every SVID carries the chain.
const (
	maxChain       = 8
	maxRoots       = 16
	maxCertificate = 16 << 10 // bytes, DER
	// minAuthorityLife is the least remaining lifetime with which an authority is accepted.
	minAuthorityLife = 30 * time.Second
)

// Upstream is a certificate authority above the trust domain's.
type Upstream interface {
	// Sign must return a CA certificate for the request's key, the intermediates (in any order, without the roots) and
	// the roots, all in DER. The certificate should have the request's subject and names, and be valid for at most ttl.
	// NewX509AuthorityUnder checks the result. A transient error must wrap identity.ErrUnavailable.
	Sign(ctx context.Context, req *x509.CertificateRequest,
		ttl time.Duration) (cert []byte, chain, roots [][]byte, err error)
	// String returns a stable name for operators, without secrets.
	String() string
}

// NewX509AuthorityUnder makes a key and has the upstream sign it. The answer is verified completely, up to a
// trial of an issuer and a leaf below it, before anything is returned, so a faulty upstream cannot harm the current
// authority. The record is active and has no SealedKey: seal pkcs8 (PKCS #8 DER) into it, and clear pkcs8. Its Roots
// begin with the one that its chain ends at, and its NotAfter is the earliest of the chain.
//
// The authority's common name is the name of the trust domain, or a longer name that cannot be a host's. The first
// request is for the name of the active authority, which may be nil, so that a renewal usually costs one signature. If
// that name is denied, or the chain's DNS constraints exclude it, the upstream is asked for the other one.
//
// If the upstream signs only a name that its chain excludes, that authority is returned together with the error of the
// other request. It works for all verifiers but Java, so it may be better than none. pkcs8 is nil only without an
// authority.
//
// Errors name the upstream. They wrap identity.ErrInvalid where its answer is at fault, ErrUnavailable where the dates
// are.
func NewX509AuthorityUnder(ctx context.Context, td spiffeid.TrustDomain, alg identity.Algorithm, up Upstream,
	active *identity.Authority, ttl time.Duration,
	now func() time.Time) (a identity.Authority, pkcs8 []byte, err error) {
	if err := checkAuthorityTTL(td, ttl); err != nil {
		return a, nil, fmt.Errorf("creating an X.509 authority under the upstream CA %s: %w", up, err)
	}
	name, otherName := td.Name(), nameconstraint.AuthorityName(td.Name())
	renamed := active != nil && commonNameOf(active) == otherName
	if renamed {
		name, otherName = otherName, name
	}

	a, pkcs8, err = newAuthorityNamed(ctx, td, alg, name, up, ttl, now)
	if err == nil && !nameconstraint.HasExcludedName(&a) {
		return a, pkcs8, nil
	}
	// Not every upstream tells a denial from an outage. The usual name is therefore tried after any failure of the
	// longer one, because a cluster must not be left without an authority for the sake of Java.
	if err != nil && !renamed && !errors.Is(err, identity.ErrDenied) {
		return a, nil, err
	}

	other, otherKey, otherErr := newAuthorityNamed(ctx, td, alg, otherName, up, ttl, now)
	if otherErr != nil {
		return a, pkcs8, cmp.Or(err, otherErr)
	}
	clear(pkcs8)
	if nameconstraint.HasExcludedName(&other) {
		return other, otherKey, err
	}
	return other, otherKey, nil
}

// commonNameOf returns the common name of an X.509 authority, or "" if its certificate is damaged.
func commonNameOf(a *identity.Authority) string {
	cert, err := x509.ParseCertificate(a.Cert)
	if err != nil {
		return ""
	}
	return cert.Subject.CommonName
}

func newAuthorityNamed(ctx context.Context, td spiffeid.TrustDomain, alg identity.Algorithm, name string, up Upstream,
	ttl time.Duration, now func() time.Time) (a identity.Authority, pkcs8 []byte, err error) {
	key, err := alg.GenerateKey()
	if err != nil {
		return a, nil, fmt.Errorf("creating an X.509 authority under the upstream CA %s: %w", up, err)
	}
	defer clearKey(key)
	req, err := newRequest(td, name, key)
	if err != nil {
		return a, nil, fmt.Errorf("creating an X.509 authority under the upstream CA %s: %w", up, err)
	}
	cert, chain, roots, err := up.Sign(ctx, req, ttl)
	if err != nil {
		return a, nil, fmt.Errorf("cannot get a CA certificate from the upstream CA %s: %w", up, err)
	}
	record, err := checkAnswer(td, key, cert, chain, roots, now())
	if err != nil {
		return a, nil, fmt.Errorf("cannot use the response of the upstream CA %s: %w", up, err)
	}
	record.Upstream = up.String()
	return newAuthority(record, key)
}

// newRequest is a PKCS #10 request with the subject and the names of an authority.
func newRequest(td spiffeid.TrustDomain, name string, key crypto.Signer) (*x509.CertificateRequest, error) {
	tmpl := caTemplate(td, name, time.Time{}, time.Time{})
	der, err := x509.CreateCertificateRequest(rand.Reader,
		&x509.CertificateRequest{Subject: tmpl.Subject, URIs: []*url.URL{td.ID().URL()}}, key)
	if err != nil {
		return nil, fmt.Errorf("creating the CSR: %w", err)
	}
	req, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return nil, fmt.Errorf("parsing the CSR: %w", err)
	}
	return req, nil
}

// checkAnswer turns an upstream's answer into an authority's record.
func checkAnswer(td spiffeid.TrustDomain, key crypto.Signer, certDER []byte, chain, roots [][]byte,
	now time.Time) (a identity.Authority, err error) {
	cert, err := parseOne("the CA certificate", certDER)
	if err != nil {
		return a, err
	}
	if !isKeyOf(key, cert.PublicKey) {
		return a, fmt.Errorf("%w: the returned certificate is for a different key than the CSR. Check for a cache or "+
			"proxy in front of the upstream CA", identity.ErrInvalid)
	}
	// lint first, or a missing key ID would hide the real fault
	if err := asError(Lint(td, cert, KindAuthority)); err != nil {
		return a, err
	}
	sent := len(roots)
	if roots, _, _ = identity.LiveRoots(roots, now); len(roots) < sent && len(roots) == 0 {
		return a, fmt.Errorf("%w: every root of the upstream CA has expired (%d received). Configure the upstream "+
			"CA's current root",
			identity.ErrInvalid, sent)
	}
	postQuantum := identity.AlgorithmOf(key.Public()).PostQuantum()
	roots, leftOut := UsableRoots(roots, postQuantum)
	if len(roots) == 0 && leftOut != nil {
		return a, leftOut
	}
	record := x509Record(cert)
	record.Chain, record.Roots = chain, roots
	above, err := parseAuthority(td, &record, now)
	if err != nil {
		return a, withLeftOut(err, leftOut)
	}
	if !postQuantum && slices.ContainsFunc(above.intermediates, usesPostQuantum) {
		return a, ErrPostQuantum
	}
	if above.end.Sub(now) < minAuthorityLife {
		return a, fmt.Errorf(
			"%w: the certificate chain expires at %v, in less than %v. Allow a longer lifetime at the upstream CA, "+
				"or renew the upstream CA's own certificates",
			identity.ErrInvalid, above.end, minAuthorityLife)
	}
	if err := above.rehearse(td, key, now); err != nil {
		return a, err
	}
	record.NotAfter = above.end
	record.Chain = slices.Clone(above.intermediates[1:])
	record.Roots = [][]byte{above.root.Raw}
	for _, r := range roots {
		if !slices.ContainsFunc(record.Roots, func(x []byte) bool { return bytes.Equal(x, r) }) {
			record.Roots = append(record.Roots, r)
		}
	}
	return record, nil
}

// authority is an x509 authority's record, parsed and verified at some moment. It never changes.
type authority struct {
	id            string
	cert          *x509.Certificate
	root          *x509.Certificate // the chain's root: cert, unless there is an upstream
	intermediates [][]byte          // DER, from cert to before root; empty where cert is the root
	end           time.Time         // the earliest expiry in the chain
	cross         []crossCertificate
	record        *identity.Authority
}

// matchesRecord reports whether u was parsed from a record with the same ID and certificates as a.
func (u *authority) matchesRecord(a *identity.Authority) bool {
	return u.id == a.ID && bytes.Equal(u.record.Cert, a.Cert) &&
		slices.EqualFunc(u.record.Chain, a.Chain, bytes.Equal) &&
		slices.EqualFunc(u.record.Roots, a.Roots, bytes.Equal) &&
		slices.EqualFunc(u.record.Vouched, a.Vouched, bytes.Equal)
}

func parseOne(what string, der []byte) (*x509.Certificate, error) {
	if len(der) == 0 || len(der) > maxCertificate {
		return nil, fmt.Errorf("%w: %s has %d bytes, expected 1 to %d",
			identity.ErrInvalid, what, len(der), maxCertificate)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("%w: parsing %s: %v", identity.ErrInvalid, what, err)
	}
	return cert, nil
}

func parseMany(what string, ders [][]byte, most int) ([]*x509.Certificate, error) {
	if len(ders) > most {
		return nil, fmt.Errorf("%w: there are %d certificates in %s, but the limit is %d",
			identity.ErrInvalid, len(ders), what, most)
	}
	out := make([]*x509.Certificate, len(ders))
	for i, der := range ders {
		var err error
		if out[i], err = parseOne(fmt.Sprintf("certificate %d of %s", i+1, what), der); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// parseAuthority parses and verifies an x509 authority's record. Errors wrap identity.ErrInvalid, or ErrUnavailable
// where the dates alone are at fault.
func parseAuthority(td spiffeid.TrustDomain, a *identity.Authority, now time.Time) (*authority, error) {
	cert, err := parseOne("the CA certificate", a.Cert)
	if err != nil {
		return nil, err
	}
	if id := hex.EncodeToString(cert.SubjectKeyId); id != a.ID || id == "" {
		return nil, fmt.Errorf("%w: the CA certificate is unusable, because it has the wrong subject key ID (%q). "+
			"Either the data is damaged, or this is a bug in Countersign",
			identity.ErrInvalid, id)
	}
	out := &authority{id: a.ID, cert: cert, record: a}
	if len(a.Roots) == 0 && len(a.Chain) == 0 && a.Upstream == "" && bytes.Equal(cert.RawIssuer, cert.RawSubject) {
		out.cross, err = parseCross(a.Vouched), out.verifySelfSigned(td)
	} else {
		err = out.verifyUnderUpstream(td, a, now)
	}
	if err == nil {
		err = out.checkDates(now)
	}
	if err != nil {
		return nil, err
	}
	return out, nil
}

func (u *authority) verifySelfSigned(td spiffeid.TrustDomain) error {
	if err := asError(Lint(td, u.cert, KindRoot)); err != nil {
		return err
	}
	if err := u.cert.CheckSignatureFrom(u.cert); err != nil {
		return fmt.Errorf("%w: the root certificate is not self-signed: %v", identity.ErrInvalid, err)
	}
	u.root, u.end = u.cert, u.cert.NotAfter
	return nil
}

// verifyUnderUpstream verifies an authority below an upstream. It first checks for faults that have a specific message,
// and then verifies the whole chain.
func (u *authority) verifyUnderUpstream(td spiffeid.TrustDomain, a *identity.Authority, now time.Time) error {
	if err := asError(Lint(td, u.cert, KindAuthority)); err != nil {
		return err
	}
	chain, err := parseMany("the chain", a.Chain, maxChain)
	if err != nil {
		return err
	}
	// An earlier release may have stored roots that are unusable now. Only the first root must be usable, because it
	// is always in the bundle.
	usable, leftOut := UsableRoots(a.Roots, true)
	if leftOut != nil && (len(usable) == 0 || !bytes.Equal(usable[0], a.Roots[0])) {
		return leftOut
	}
	roots, err := parseMany("the roots", usable, maxRoots)
	if err != nil {
		return err
	}
	if len(roots) == 0 {
		return fmt.Errorf("%w: the CA certificate came without a root, so SVIDs could not be verified. Configure the "+
			"upstream CA's roots, or make it return its whole chain", identity.ErrInvalid)
	}
	if err := checkBelowRoot(u.cert, "the CA certificate"); err != nil {
		return err
	}
	if err := checkChain(chain); err != nil {
		return err
	}
	chains, err := u.cert.Verify(x509.VerifyOptions{
		Roots: certfile.PoolOf(roots), Intermediates: certfile.PoolOf(chain), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny},
	})
	if err != nil {
		// Check the dates first, because they may be the only reason that no chain was found.
		for i, c := range append([]*x509.Certificate{u.cert}, chain...) {
			if dates := checkDates(c, now,
				fmt.Sprintf("certificate %d of the chain (%s)", i, c.Subject)); dates != nil {
				return dates
			}
		}
		return explainChainError(td, "the chain does not lead to the upstream CA's roots", err)
	}
	best := bestChain(chains)
	u.root, u.end = best[len(best)-1], endOf(best)
	for _, c := range best[:len(best)-1] {
		u.intermediates = append(u.intermediates, c.Raw)
	}
	return nil
}

// checkChain checks each of an upstream's intermediates by itself.
func checkChain(chain []*x509.Certificate) error {
	for i, c := range chain {
		if err := checkBelowRoot(c, fmt.Sprintf("certificate %d of the chain", i+1)); err != nil {
			return err
		}
	}
	return nil
}

// checkBelowRoot refuses a CA certificate that is weak, or that some verifiers cannot read.
func checkBelowRoot(c *x509.Certificate, what string) error {
	if err := identity.CheckCANames(c); err != nil {
		return fmt.Errorf("%w: %s: %w", identity.ErrInvalid, what, err)
	}
	return checkStrength(c, what)
}

// bestChain chooses the shortest chain, because every SVID carries it. Among equals, it chooses the last to expire.
func bestChain(chains [][]*x509.Certificate) []*x509.Certificate {
	return slices.MinFunc(chains, func(a, b []*x509.Certificate) int {
		if d := len(a) - len(b); d != 0 {
			return d
		}
		return endOf(b).Compare(endOf(a))
	})
}

func endOf(chain []*x509.Certificate) time.Time {
	end := chain[0].NotAfter
	for _, c := range chain[1:] {
		end = times.Earlier(end, c.NotAfter)
	}
	return end
}

// checkStrength refuses signatures that can be forged. The lint and Verify check the key itself.
func checkStrength(c *x509.Certificate, what string) error {
	switch c.SignatureAlgorithm {
	case x509.SHA256WithRSA, x509.SHA384WithRSA, x509.SHA512WithRSA, x509.SHA256WithRSAPSS, x509.SHA384WithRSAPSS,
		x509.SHA512WithRSAPSS,
		x509.ECDSAWithSHA256, x509.ECDSAWithSHA384, x509.ECDSAWithSHA512, x509.PureEd25519,
		x509.MLDSA44, x509.MLDSA65, x509.MLDSA87:
	case x509.UnknownSignatureAlgorithm:
		return fmt.Errorf("%w: %s (%s) is signed with an algorithm that Go programs cannot verify, such as RSA-PSS "+
			"with a salt length that differs from the hash length. Have the certificate signed again (OpenSSL: "+
			"-sigopt rsa_pss_saltlen:digest)", identity.ErrInvalid, what, c.Subject)
	default:
		return fmt.Errorf("%w: %s is signed with %v, which is insecure or not supported. Configure the upstream CA to "+
			"sign with Ed25519, or with RSA or ECDSA and SHA-256 or stronger",
			identity.ErrInvalid, what, c.SignatureAlgorithm)
	}
	if k, ok := c.PublicKey.(*rsa.PublicKey); ok && k.N.BitLen() < minRSABits {
		return fmt.Errorf("%w: %s has an RSA key of %d bits, but the minimum is %d",
			identity.ErrInvalid, what, k.N.BitLen(), minRSABits)
	}
	return nil
}

func checkDates(c *x509.Certificate, now time.Time, what string) error {
	if now.Before(c.NotBefore) {
		return fmt.Errorf("%w: %s is not valid before %v. Check the clocks of this member and of the CA that signed "+
			"the certificate",
			identity.ErrUnavailable, what, c.NotBefore)
	}
	if now.Add(identity.MinTTL).After(c.NotAfter) {
		return fmt.Errorf("%w: %s has expired or is about to expire, at %v", identity.ErrUnavailable, what, c.NotAfter)
	}
	return nil
}

func (u *authority) checkDates(now time.Time) error {
	if err := checkDates(u.cert, now, "the CA certificate"); err != nil {
		return err
	}
	if now.Add(identity.MinTTL).After(u.end) {
		return fmt.Errorf("%w: a certificate in the upstream CA's chain has expired or is about to expire, at %v",
			identity.ErrUnavailable, u.end)
	}
	return nil
}

// verifyLeaf verifies a leaf as a peer would, with only the root and the presented chain.
func (u *authority) verifyLeaf(now time.Time, leaf, issuer *x509.Certificate) error {
	roots, between := x509.NewCertPool(), x509.NewCertPool()
	roots.AddCert(u.root)
	between.AddCert(issuer)
	for _, der := range u.intermediates {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return err
		}
		between.AddCert(c)
	}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth} {
		opts := x509.VerifyOptions{
			Roots: roots, Intermediates: between, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{usage},
		}
		if _, err := leaf.Verify(opts); err != nil {
			return err
		}
	}
	return nil
}

// rehearse signs an issuer and a leaf below the authority and verifies them as a peer would. That finds anything in the
// chain that forbids them: name constraints, path lengths, key usages. Both are thrown away, with the issuer's key.
// Rehearse tries the names that only some certificates have.
func (u *authority) rehearse(td spiffeid.TrustDomain, key crypto.Signer, now time.Time) error {
	c, err := New(Config{TrustDomain: td, MemberName: "rehearsal", Now: func() time.Time { return now }})
	if err != nil {
		return err
	}
	cert, issuerKey, err := c.signIssuer(now, c.cfg.IssuerTTL, u.cert, u.end, key)
	if err != nil {
		return fmt.Errorf("signing a test certificate: %w", err)
	}
	_, err = c.makeMember(now, &issuer{authority: u, cert: cert, key: issuerKey, encoder: newLeafEncoder(cert)})
	if err != nil {
		return explainChainError(td, "a test certificate signed by the new CA does not verify", err)
	}
	return nil
}

// explainChainError adds advice to a verification error that the upstream's certificates cause.
func explainChainError(td spiffeid.TrustDomain, what string, err error) error {
	var fault x509.CertificateInvalidError
	if !errors.As(err, &fault) {
		return fmt.Errorf("%w: %s: %v", identity.ErrInvalid, what, err)
	}
	switch fault.Reason {
	case x509.TooManyIntermediates:
		return fmt.Errorf("%w: a path length in the upstream CA's chain is too short (%v). The upstream's signing "+
			"certificate needs at least 2, for this cluster's CA and the members' issuing CAs, and each certificate "+
			"above it needs one more. step's default root has only 1, so create a root from a template with "+
			"\"maxPathLen\": 3 (docs/operate/upstream-ca.md#step-ca)", identity.ErrInvalid, err)
	case x509.CANotAuthorizedForThisName, x509.TooManyConstraints, x509.NameConstraintsWithoutSANs,
		x509.UnconstrainedName:
		return fmt.Errorf(
			"%w: name constraints in the upstream CA's chain exclude the URIs of trust domain %s (%v). Permit the "+
				"URI domain %s", identity.ErrInvalid, td.Name(), err, td.Name())
	case x509.IncompatibleUsage:
		return fmt.Errorf("%w: extended key usages in the upstream CA's chain exclude TLS servers or clients (%v). "+
			"Allow both serverAuth and clientAuth",
			identity.ErrInvalid, err)
	}
	return fmt.Errorf("%w: %s: %v", identity.ErrInvalid, what, err)
}
