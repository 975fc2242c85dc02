package ca

import (
	"bytes"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/cryptobyte"
	cbasn1 "golang.org/x/crypto/cryptobyte/asn1"

	"countersign.io/countersign/identity"
)

// Kind is what a certificate is for.
type Kind int

// The kinds of certificate.
const (
	KindRoot   Kind = iota + 1 // an x509 authority, self-signed
	KindIssuer                 // a member's intermediate
	KindLeaf                   // an X.509-SVID
	// KindAuthority is an x509 authority below an upstream. The upstream chooses its profile, so the lint checks only
	// what the standards require and what the certificates below it need to verify.
	KindAuthority
)

// Serials are positive and at the most 20 bytes (RFC 5280 section 4.1.2.2); of 128 random bits, fewer than 64
// significant ones mean a broken generator.
const (
	minSerialBits = 64
	maxSerialBits = 159
)

// Finding is one fault of a certificate and the section of the standard that it offends.
type Finding struct {
	Section string
	Problem string
}

// String returns the problem and the section.
func (f Finding) String() string { return f.Problem + " (" + f.Section + ")" }

type linter struct {
	cert     *x509.Certificate
	findings []Finding
}

func (l *linter) require(ok bool, section, format string, args ...any) {
	if !ok {
		l.findings = append(l.findings, Finding{Section: section, Problem: fmt.Sprintf(format, args...)})
	}
}

// Lint checks a parsed certificate of the trust domain against the MUSTs of X509-SVID and of RFC 5280, and against
// Countersign's own profile. It does not verify the signature. No finding means that it may be signed or used.
func Lint(td spiffeid.TrustDomain, cert *x509.Certificate, kind Kind) []Finding {
	l := &linter{cert: cert}
	if kind == KindLeaf {
		l.person()
	}
	l.basics(kind)
	l.names(td, kind)
	switch kind {
	case KindAuthority:
		l.intermediate()
	case KindRoot, KindIssuer:
		l.authority(td, kind)
	case KindLeaf:
		l.leaf()
	default:
		l.require(false, "house", "certificate of an unknown kind")
	}
	return l.findings
}

// asError turns findings into one error, or nil.
func asError(findings []Finding) error {
	if len(findings) == 0 {
		return nil
	}
	s := make([]string, len(findings))
	for i, f := range findings {
		s[i] = f.String()
	}
	return fmt.Errorf("%w: certificate: %s", identity.ErrInvalid, strings.Join(s, "; "))
}

// person requires the admin-only extension of a person's SVID. In any other certificate, basics refuses it.
func (l *linter) person() {
	if len(l.cert.URIs) != 1 || !strings.HasPrefix(l.cert.URIs[0].Path, "/"+identity.ReservedPath+"/") {
		return
	}
	if id, err := spiffeid.FromURI(l.cert.URIs[0]); err == nil && identity.IsPerson(id) {
		mark := l.extension(identity.AdminOnlyOID()...)
		l.require(mark != nil && mark.Critical, "house", "a person's SVID must be marked as admin-only")
		l.cert = identity.AcceptAdminOnly(l.cert)
	}
}

func (l *linter) basics(kind Kind) {
	c := l.cert
	least := minSerialBits
	if kind == KindAuthority {
		least = 1
	}
	l.require(c.Version == 3, "RFC 5280 section 4.1.2.1", "version %d, not 3", c.Version)
	n := c.SerialNumber
	l.require(n != nil && n.Sign() > 0 && n.BitLen() >= least && n.BitLen() <= maxSerialBits,
		"RFC 5280 section 4.1.2.2", "serial number is not a positive number of %d to %d bits", least, maxSerialBits)
	l.require(c.NotBefore.Before(c.NotAfter), "RFC 5280 section 4.1.2.5", "NotAfter must be later than NotBefore")
	l.require(len(c.UnhandledCriticalExtensions) == 0, "RFC 5280 section 4.2", "unknown critical extensions %v",
		c.UnhandledCriticalExtensions)
	l.require(len(c.SubjectKeyId) > 0, "RFC 5280 section 4.2.1.2", "no subject key identifier")
	if err := CheckPublicKey(c.PublicKey); err != nil {
		l.require(false, "house", "%v", err)
	}
	ku := l.extension(2, 5, 29, 15)
	l.require(ku != nil && ku.Critical, "X509-SVID section 4.3", "key usage is missing or not critical")
	bc := l.extension(2, 5, 29, 19)
	l.require(bc != nil && bc.Critical && c.BasicConstraintsValid, "X509-SVID section 4.1",
		"basic constraints are missing or not critical")
}

func (l *linter) extension(oid ...int) *pkix.Extension {
	i := slices.IndexFunc(l.cert.Extensions, func(e pkix.Extension) bool {
		return e.Id.Equal(asn1.ObjectIdentifier(oid))
	})
	if i < 0 {
		return nil
	}
	return &l.cert.Extensions[i]
}

// names checks the subject alternative name: one SPIFFE ID of the trust domain, optional DNS names and IP
// addresses, and nothing else.
func (l *linter) names(td spiffeid.TrustDomain, kind Kind) {
	const section = "X509-SVID section 2"
	san := l.extension(2, 5, 29, 17)
	// need not be an SVID (section 2 is about leaves), but must not name another trust domain
	if kind == KindAuthority {
		l.require(len(l.cert.URIs) <= 1, section, "%d URI names, but at most one is allowed", len(l.cert.URIs))
		if len(l.cert.URIs) == 1 {
			l.spiffeID(td, kind, l.cert.URIs[0].String())
		}
		return
	}
	if san == nil {
		l.require(false, section, "no subject alternative name")
		return
	}
	l.require(san.Critical || !l.emptySubject(), "RFC 5280 section 4.2.1.6",
		"the subject is empty and the subject alternative name is not critical")
	uris, dns, ips, others := countNames(san.Value)
	l.require(others == 0, section, "subject alternative names must be URIs, DNS names or IP addresses")
	l.require(ips <= identity.MaxIPAddresses, "house", "too many IP addresses (%d, the limit is %d)",
		ips, identity.MaxIPAddresses)
	l.require(kind == KindLeaf || ips == 0, section, "a CA certificate must not have IP addresses")
	l.require(uris == 1 && len(l.cert.URIs) == 1, section, "expected one URI name, got %d", uris)
	l.require(dns <= identity.MaxDNSNames, "house", "too many DNS names (%d, the limit is %d)",
		dns, identity.MaxDNSNames)
	if len(l.cert.URIs) == 1 {
		l.spiffeID(td, kind, l.cert.URIs[0].String())
	}
	for _, name := range l.cert.DNSNames {
		if err := identity.ParseDNSName(name); err != nil {
			l.require(false, "house", "%v", err)
		}
	}
	l.require(kind == KindLeaf || dns == 0, "house", "a CA certificate must not have DNS names")
}

func (l *linter) spiffeID(td spiffeid.TrustDomain, kind Kind, s string) {
	id, err := spiffeid.FromString(s)
	if err != nil || len(s) > 2048 {
		l.require(false, "X509-SVID section 2", "%.100q is not a valid SPIFFE ID", s)
		return
	}
	l.require(id.TrustDomain() == td, "X509-SVID section 3", "%s is not in trust domain %s", id, td.Name())
	if kind == KindLeaf {
		l.require(id.Path() != "", "X509-SVID section 3.1", "the SPIFFE ID of a leaf has no path")
	} else {
		l.require(id.Path() == "", "X509-SVID section 3.2", "the SPIFFE ID of a CA has a path")
	}
}

func (l *linter) emptySubject() bool { return bytes.Equal(l.cert.RawSubject, []byte{0x30, 0x00}) }

// countNames walks the raw extension, because parsing it drops the kinds of name that it does not know.
func countNames(der []byte) (uris, dns, ips, others int) {
	in := cryptobyte.String(der)
	var names cryptobyte.String
	if !in.ReadASN1(&names, cbasn1.SEQUENCE) || !in.Empty() {
		return 0, 0, 0, 1
	}
	for !names.Empty() {
		var value cryptobyte.String
		var tag cbasn1.Tag
		if !names.ReadAnyASN1(&value, &tag) {
			return uris, dns, ips, others + 1
		}
		switch tag {
		case cbasn1.Tag(2).ContextSpecific():
			dns++
		case cbasn1.Tag(6).ContextSpecific():
			uris++
		case cbasn1.Tag(7).ContextSpecific():
			ips++
		default:
			others++
		}
	}
	return uris, dns, ips, others
}

func (l *linter) authority(td spiffeid.TrustDomain, kind Kind) {
	c := l.cert
	l.require(c.IsCA, "X509-SVID section 4.1", "the CA certificate is not marked as a CA")
	l.require(c.KeyUsage == x509.KeyUsageCertSign, "X509-SVID section 4.3",
		"the key usage of a CA must be only keyCertSign")
	l.require(len(c.ExtKeyUsage)+len(c.UnknownExtKeyUsage) == 0, "house",
		"a CA certificate must not have an extended key usage")
	l.require(isCAKey(c.PublicKey), "house", caKeyRule)
	l.require(!l.emptySubject(), "RFC 5280 section 4.1.2.6", "a CA certificate must have a subject")
	if kind == KindRoot {
		l.require(bytes.Equal(c.RawSubject, c.RawIssuer), "RFC 5280 section 3.2",
			"a root's issuer must equal its subject")
		return
	}
	l.require(c.MaxPathLen == 0 && c.MaxPathLenZero, "X509-SVID section 4.1",
		"the path length of a member's issuing CA must be 0")
	l.constrained(td)
}

// intermediate checks an authority below an upstream.
func (l *linter) intermediate() {
	c := l.cert
	l.require(c.IsCA, "X509-SVID section 4.1",
		"the upstream CA issued a certificate that is not a CA certificate")
	l.require(c.KeyUsage&x509.KeyUsageCertSign != 0, "X509-SVID section 4.3",
		"the key usage does not include keyCertSign")
	l.require(!c.MaxPathLenZero && c.MaxPathLen != 0, "X509-SVID section 4.1",
		"the path length is 0, but must be at least 1 so that each member can have an issuing CA")
	l.require(isCAKey(c.PublicKey), "house", caKeyRule)
	l.require(!l.emptySubject(), "RFC 5280 section 4.1.2.6", "a CA certificate must have a subject")
	l.require(!bytes.Equal(c.RawSubject, c.RawIssuer), "RFC 5280 section 3.2",
		"the subject must differ from the issuer's name")
}

// lintDownstream checks a downstream cluster's authority against Countersign's own profile.
func lintDownstream(td spiffeid.TrustDomain, cert *x509.Certificate) []Finding {
	l := &linter{cert: cert}
	l.require(cert.MaxPathLen == 1, "X509-SVID section 4.1", "the path length of a downstream CA must be 1")
	l.require(len(cert.URIs) == 1 && len(cert.DNSNames)+len(cert.IPAddresses)+len(cert.EmailAddresses) == 0,
		"X509-SVID section 2", "the only subject alternative name must be the trust domain's SPIFFE ID")
	l.require(cert.KeyUsage == x509.KeyUsageCertSign, "X509-SVID section 4.3",
		"the key usage of a CA must be only keyCertSign")
	l.constrained(td)
	return l.findings
}

// constrained checks that the certificate has either no name constraint or the one that addConstraint adds.
func (l *linter) constrained(td spiffeid.TrustDomain) {
	c := l.cert
	l.require(l.extension(2, 5, 29, 30) == nil || Constrained(td, c) && c.PermittedDNSDomainsCritical,
		"X509-SVID section 4.2", "name constraints must be critical, and permit only the URIs of trust domain %s",
		td.Name())
	l.require(len(c.AuthorityKeyId) > 0, "RFC 5280 section 4.2.1.1", "no authority key identifier")
}

func (l *linter) leaf() {
	c := l.cert
	l.require(!c.IsCA, "X509-SVID section 4.1", "a leaf must not be marked as a CA")
	l.leafSubject()
	l.require(c.KeyUsage == x509.KeyUsageDigitalSignature, "X509-SVID section 4.3",
		"the key usage of a leaf must be only digitalSignature")
	l.require(slices.Equal(c.ExtKeyUsage, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}) &&
		len(c.UnknownExtKeyUsage) == 0,
		"X509-SVID section 4.4", "the extended key usage of a leaf is not serverAuth and clientAuth")
	l.require(len(c.AuthorityKeyId) > 0, "RFC 5280 section 4.2.1.1", "no authority key identifier")
}

// leafSubject admits one of two attributes. Another could be a group elsewhere, as the organization is in Kubernetes.
func (l *linter) leafSubject() {
	if l.emptySubject() {
		return
	}
	c := l.cert
	hashed := len(c.URIs) == 1 && c.Subject.SerialNumber == hashOfID(c.URIs[0].String())
	l.require(len(c.Subject.Names) == 1 && (hashed || identity.ParseCommonName(c.Subject.CommonName) == nil), "house",
		"the subject of a leaf must be empty, a single valid common name, or a single serialNumber with the hash of "+
			"its SPIFFE ID")
	if san := l.extension(2, 5, 29, 17); hashed && san != nil {
		l.require(!san.Critical, "RFC 5280 section 4.2.1.6",
			"the subject alternative name of a leaf with a subject must not be critical")
	}
}

// checkUnder checks a certificate against the one that is to sign it.
func checkUnder(cert, parent *x509.Certificate) error {
	switch {
	case !bytes.Equal(cert.RawIssuer, parent.RawSubject), !bytes.Equal(cert.AuthorityKeyId, parent.SubjectKeyId):
		return errors.New("the certificate was not issued, because its issuer field does not match the signing CA. " +
			"This is a bug in Countersign")
	case cert.NotBefore.Before(parent.NotBefore), cert.NotAfter.After(parent.NotAfter):
		return errors.New("the certificate was not issued, because its validity period extends beyond that of its " +
			"issuer")
	case bytes.Equal(cert.SubjectKeyId, parent.SubjectKeyId):
		return fmt.Errorf("%w: the new certificate has the same key as its issuer. Request it with a key of its own",
			identity.ErrInvalid)
	}
	return nil
}
