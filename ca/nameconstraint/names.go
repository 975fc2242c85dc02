package nameconstraint

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"net"
	"slices"
	"strings"
)

// kind is the tag of a GeneralName (RFC 5280 section 4.2.1.6).
type kind int

const (
	kindOther     kind = 0
	kindEmail     kind = 1
	kindDNS       kind = 2
	kindDirectory kind = 4
	kindURI       kind = 6
	kindIP        kind = 7
)

// name is a name in a certificate, or a subtree in a constraint.
type name struct {
	kind    kind
	text    string // of a URI, only the host; of an otherName, the OID
	network net.IPNet
	subject pkix.RDNSequence
	common  bool // it is taken from the common name
}

// String uses the notation of OpenSSL's configuration, in which PKI teams write constraints.
func (n name) String() string {
	switch n.kind {
	case kindOther:
		return "otherName:" + n.text
	case kindEmail:
		return "email:" + n.text
	case kindDNS:
		return "DNS:" + n.text
	case kindDirectory:
		return "dirName:" + n.subject.String()
	case kindURI:
		return "URI:" + n.text
	case kindIP:
		return "IP:" + n.network.String()
	}
	return fmt.Sprintf("GeneralName:[%d]", n.kind)
}

// describe words a name in a certificate.
func (n name) describe(cert *x509.Certificate) string {
	var what string
	switch {
	case n.common:
		return fmt.Sprintf("the common name %q", cert.Subject.CommonName)
	case n.kind == kindDirectory:
		return fmt.Sprintf("the subject %q", n.subject)
	case n.kind == kindURI:
		return fmt.Sprintf("the URIs of %q", n.text)
	case n.kind == kindIP:
		what = "the IP address " + n.network.IP.String()
	case n.kind == kindEmail:
		what = fmt.Sprintf("the email address %q", n.text)
	default:
		what = fmt.Sprintf("the DNS name %q", n.text)
	}
	if cert.IsCA {
		what += fmt.Sprintf(" of %q", label(cert))
	}
	return what
}

// covers reports whether a subtree contains a name or another subtree.
func (n name) covers(other name) bool {
	if n.kind != other.kind {
		return false
	}

	base, text := strings.ToLower(n.text), strings.ToLower(other.text)
	below := strings.HasPrefix(base, ".") && strings.HasSuffix(text, base)
	switch n.kind {
	case kindDNS:
		return base == "" || text == base || below || strings.HasSuffix(text, "."+base)
	case kindEmail:
		return text == base || below || strings.HasSuffix(text, "@"+base)
	case kindIP:
		ours, bits := n.network.Mask.Size()
		theirs, otherBits := other.network.Mask.Size()
		return bits == otherBits && ours <= theirs && n.network.Contains(other.network.IP)
	case kindDirectory:
		return len(n.subject) <= len(other.subject) &&
			slices.EqualFunc(n.subject, other.subject[:len(n.subject)], sameAttributes)
	}
	// Without a leading dot, a URI constraint names exactly one host. Only Go lets it cover subdomains too.
	return text == base || below
}

// sameAttributes ignores the type of a string, its case and its extra spaces.
func sameAttributes(a, b pkix.RelativeDistinguishedNameSET) bool {
	return slices.EqualFunc(a, b, func(a, b pkix.AttributeTypeAndValue) bool {
		x, y := strings.Fields(fmt.Sprint(a.Value)), strings.Fields(fmt.Sprint(b.Value))
		return a.Type.Equal(b.Type) && slices.EqualFunc(x, y, strings.EqualFold)
	})
}

func alternativeNames(c *x509.Certificate) (names []name) {
	for _, u := range c.URIs {
		names = append(names, name{kind: kindURI, text: u.Hostname()})
	}
	for _, host := range c.DNSNames {
		names = append(names, name{kind: kindDNS, text: host})
	}
	for _, address := range c.EmailAddresses {
		names = append(names, name{kind: kindEmail, text: address})
	}
	for _, ip := range c.IPAddresses {
		names = append(names, addressName(ip))
	}
	return names
}

func addressName(ip net.IP) name {
	if short := ip.To4(); short != nil {
		ip = short
	}
	return name{kind: kindIP, network: net.IPNet{IP: ip, Mask: net.CIDRMask(8*len(ip), 8*len(ip))}}
}

// subjectOf returns a certificate's subject as a name, or nothing if the subject is empty.
func subjectOf(c *x509.Certificate) []name {
	var subject pkix.RDNSequence
	if _, err := asn1.Unmarshal(c.RawSubject, &subject); err != nil { // a template has no encoded subject
		subject = c.Subject.ToRDNSequence()
	}
	if len(subject) == 0 {
		return nil
	}
	return []name{{kind: kindDirectory, subject: subject}}
}

// emailsInSubject returns the values of the attribute emailAddress.
func emailsInSubject(c *x509.Certificate) (names []name) {
	for _, attribute := range c.Subject.Names {
		if attribute.Type.Equal(oidEmailAddress) {
			names = append(names, name{kind: kindEmail, text: fmt.Sprint(attribute.Value)})
		}
	}
	return names
}

var (
	oidEmailAddress    = asn1.ObjectIdentifier{1, 2, 840, 113549, 1, 9, 1}
	oidSubjectAltName  = asn1.ObjectIdentifier{2, 5, 29, 17}
	oidNameConstraints = asn1.ObjectIdentifier{2, 5, 29, 30}
)
