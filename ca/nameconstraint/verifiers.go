package nameconstraint

import (
	"cmp"
	"crypto/x509"
	"regexp"
	"slices"
	"strings"
)

// The libraries whose verdicts are predicted.
const (
	OpenSSL   = "OpenSSL"
	BoringSSL = "BoringSSL" // as Envoy and gRPC's C core use it
	GnuTLS    = "GnuTLS"
	NSS       = "NSS"
	Java      = "Java"
	Rustls    = "rustls"
)

// verifier describes how one library applies name constraints.
type verifier struct {
	name string
	// add returns the rules that apply below a certificate, and any reason to reject everything there.
	add func(above []rule, r rule) ([]rule, Rejection)
	// names returns the names in a certificate to which the library applies the rules.
	names func(*x509.Certificate) []name
	// failsOn reports whether the library gives up when it compares a subtree with a name. It may be nil.
	failsOn func(subtree, n name) bool
}

var verifiers = []verifier{
	{name: OpenSSL, add: addAny, names: namesInOpenSSL},
	{name: BoringSSL, add: addAny, names: namesInBoringSSL, failsOn: failsInBoringSSL},
	{name: GnuTLS, add: addInGnuTLS, names: namesInGnuTLS},
	{name: NSS, add: addAny, names: namesInNSS},
	{name: Java, add: addInJava, names: namesInJava, failsOn: failsInJava},
	{name: Rustls, add: addInRustls, names: namesButURIs, failsOn: failsInRustls},
}

// check returns the rejection of the first name that a rule does not allow. Without one, its Reason is empty.
func (v verifier) check(rules []rule, cert *x509.Certificate) Rejection {
	for _, n := range v.names(cert) {
		for _, r := range rules {
			failure := r.find(func(subtree name) bool { return v.failsOn != nil && v.failsOn(subtree, n) })
			rejection := Rejection{Verifier: v.name}
			switch constraint := r.forbids(n); {
			case failure != "":
				rejection.Reason = "it cannot compare " + failure + " with " + n.describe(cert)
			case constraint == "":
				continue
			case r.merged:
				rejection.Reason = "it drops subtrees when it merges the chain's constraints. It keeps only " +
					constraint + ", which does not allow " + n.describe(cert)
			default:
				rejection.Reason = constraint + " does not allow " + n.describe(cert)
			}

			if n.common {
				rejection.CommonNameOf = cert
			}
			return rejection
		}
	}
	return Rejection{}
}

func addAny(above []rule, r rule) ([]rule, Rejection) {
	return append(above, r), Rejection{}
}

// unsupported returns the rejection of a whole type of constraint, or none if nothing is cited.
func unsupported(constraint string) Rejection {
	if constraint == "" {
		return Rejection{}
	}
	return Rejection{Reason: constraint + " is of an unsupported type", Unsupported: true}
}

// commonNameOfLeaf returns a leaf's common name as a DNS name, whatever it looks like, unless the leaf has a real one.
func commonNameOfLeaf(c *x509.Certificate) []name {
	if c.IsCA || len(c.DNSNames) > 0 || c.Subject.CommonName == "" {
		return nil
	}
	return []name{{kind: kindDNS, text: c.Subject.CommonName, common: true}}
}

// hostInOpenSSL matches the common names that OpenSSL takes for host names. They have two labels or more.
var hostInOpenSSL = regexp.MustCompile(`^\w([\w-]*\w)?(\.\w([\w-]*\w)?)+$`)

func namesInOpenSSL(c *x509.Certificate) []name {
	names := slices.Concat(alternativeNames(c), subjectOf(c), emailsInSubject(c))
	if hostInOpenSSL.MatchString(c.Subject.CommonName) {
		names = append(names, commonNameOfLeaf(c)...)
	}
	return names
}

// namesInBoringSSL leaves out the common name, which BoringSSL reads only in a leaf without any alternative name.
func namesInBoringSSL(c *x509.Certificate) []name {
	return slices.Concat(alternativeNames(c), subjectOf(c), emailsInSubject(c))
}

// failsInBoringSSL is true for every address under any IP subtree, permitted or excluded. BoringSSL does not implement
// that type of constraint, but only notices it when a certificate has a name of the same type. It also gives up on a
// URI whose host has an underscore, which the name of a trust domain may have.
func failsInBoringSSL(subtree, n name) bool {
	noHost := n.kind == kindURI && strings.Contains(n.text, "_")
	return subtree.kind == n.kind && (n.kind == kindIP || noHost)
}

func namesInNSS(c *x509.Certificate) []name {
	return slices.Concat(alternativeNames(c), subjectOf(c), emailsInSubject(c), commonNameOfLeaf(c))
}

// withoutSubjectInNSS rejects a leaf whose subject is empty. NSS compares a subject with an excluded directory name
// only as far as both go, so the empty subject matches every one.
func withoutSubjectInNSS(r rule) Rejection {
	rejection := unsupported(r.citeExcluded(kindDirectory))
	rejection.Verifier = NSS
	return rejection
}

// namesButURIs serves the libraries that cannot compare URIs.
func namesButURIs(c *x509.Certificate) []name {
	return slices.DeleteFunc(alternativeNames(c), func(n name) bool { return n.kind == kindURI })
}

// namesInGnuTLS leaves out the names of CAs, because GnuTLS checks only the leaf.
func namesInGnuTLS(c *x509.Certificate) []name {
	if c.IsCA {
		return nil
	}
	return append(namesButURIs(c), commonNameOfLeaf(c)...)
}

// addInGnuTLS ignores permitted URIs and directory names, but rejects excluded ones, and the kinds that it cannot read.
func addInGnuTLS(above []rule, r rule) ([]rule, Rejection) {
	const userPrincipalName = "1.3.6.1.4.1.311.20.2.3"
	unreadable := r.find(func(n name) bool {
		known := slices.Contains([]kind{kindEmail, kindDNS, kindDirectory, kindURI, kindIP}, n.kind)
		return !known && n.text != userPrincipalName
	})
	return append(above, r), unsupported(cmp.Or(r.citeExcluded(kindURI), r.citeExcluded(kindDirectory), unreadable))
}

func addInRustls(above []rule, r rule) ([]rule, Rejection) {
	return append(above, r), unsupported(r.find(func(n name) bool {
		return n.kind == kindURI || n.kind == kindDirectory
	}))
}

// failsInRustls is true for a DNS subtree with a wildcard. The other libraries take that for a name that never matches.
func failsInRustls(subtree, n name) bool {
	return subtree.kind == kindDNS && n.kind == kindDNS && strings.Contains(subtree.text, "*")
}
