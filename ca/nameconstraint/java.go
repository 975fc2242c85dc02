package nameconstraint

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"regexp"
	"slices"
	"strings"
)

// hostInJava matches what Java takes for a host name. A single label is enough.
var hostInJava = regexp.MustCompile(`^[[:alnum:]][[:alnum:]-]*(\.[[:alnum:]][[:alnum:]-]*)*$`)

// namesInJava includes the common name of a CA, which no other library reads as a host name.
func namesInJava(c *x509.Certificate) []name {
	var names []name
	common := c.Subject.CommonName
	switch ip := net.ParseIP(common); {
	case ip != nil && len(c.IPAddresses) == 0:
		address := addressName(ip)
		address.common = true
		names = append(names, address)
	case ip == nil && len(c.DNSNames) == 0 && hostInJava.MatchString(common):
		names = append(names, name{kind: kindDNS, text: common, common: true})
	}

	if !slices.ContainsFunc(c.Extensions, func(e pkix.Extension) bool { return e.Id.Equal(oidSubjectAltName) }) {
		names = append(names, emailsInSubject(c)...)
	}
	return slices.Concat(names, alternativeNames(c), subjectOf(c))
}

// failsInJava is true for an empty DNS subtree, and for a trust domain that is no host name, as with an underscore.
func failsInJava(subtree, n name) bool {
	emptyDomain := n.kind == kindDNS && subtree.text == ""
	noHost := n.kind == kindURI && !hostInJava.MatchString(n.text)
	return subtree.kind == n.kind && (emptyDomain || noHost)
}

// unreadableInJava reports whether a subtree keeps Java from parsing the whole extension.
func unreadableInJava(n name) bool {
	return (n.kind == kindURI && !hostInJava.MatchString(strings.TrimPrefix(n.text, "."))) ||
		(n.kind == kindEmail && n.text == "")
}

// addInJava ignores the constraints of a root. Below it, Java merges the permitted subtrees of all certificates into
// one list, which is the last of the rules.
func addInJava(above []rule, r rule) ([]rule, Rejection) {
	unreadable := r.find(unreadableInJava)
	switch {
	case unreadable != "" && r.critical:
		return above, Rejection{Reason: "it cannot read " + unreadable}
	case unreadable != "" || r.root:
		return above, Rejection{}
	case len(above) == 0:
		return []rule{r}, Rejection{}
	}

	merged, lost := mergeInJava(above[len(above)-1].permitted, r.permitted)
	if lost != nil {
		return append(above, r), Rejection{
			Reason: "it cannot merge " + r.cite("permitted", ofKind(r.permitted, lost.kind)...) + " with " +
				lost.String() + ", which a certificate above permits",
		}
	}
	return append(above, r, rule{owner: r.owner, permitted: merged, merged: true}), Rejection{}
}

// mergeInJava intersects two lists of permitted subtrees, with the two faults that Java has in this. Of several lower
// subtrees inside one upper subtree, it keeps only the first. And it gives up at an upper subtree that overlaps no
// lower one, unless another upper subtree that it has not yet narrowed does. That subtree is returned as lost.
func mergeInJava(upper, lower []name) (merged []name, lost *name) {
	upper, lower = widest(upper), widest(lower)
	firstOverlap := func(a name) int {
		return slices.IndexFunc(lower, func(b name) bool { return a.covers(b) || b.covers(a) })
	}
	overlaps := func(a name) bool { return firstOverlap(a) >= 0 }

	var kept, narrowed []name
	for i, a := range upper {
		switch j := firstOverlap(a); {
		case len(ofKind(lower, a.kind)) == 0, j >= 0 && lower[j].covers(a):
			kept = append(kept, a)
		case j >= 0:
			narrowed = append(narrowed, lower[j])
		case !slices.ContainsFunc(ofKind(slices.Concat(kept, upper[i:]), a.kind), overlaps):
			return nil, &a
		}
	}

	newKinds := slices.DeleteFunc(slices.Clone(lower), func(b name) bool { return len(ofKind(upper, b.kind)) > 0 })
	return slices.Concat(kept, narrowed, newKinds), nil
}

// widest leaves out the subtrees that lie inside another one.
func widest(subtrees []name) []name {
	return slices.DeleteFunc(slices.Clone(subtrees), func(inner name) bool {
		return slices.ContainsFunc(subtrees, func(outer name) bool {
			return outer.covers(inner) && !inner.covers(outer)
		})
	})
}
