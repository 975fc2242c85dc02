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

// rule holds the name constraints of one certificate.
type rule struct {
	owner               string
	root, critical      bool
	permitted, excluded []name
	merged              bool // Java has derived it from the owner's constraints and those above
}

func (r rule) subtrees() []name { return slices.Concat(r.permitted, r.excluded) }

// cite words some of the rule's subtrees.
func (r rule) cite(list string, subtrees ...name) string {
	const longest = 5
	var texts []string
	for _, s := range subtrees[:min(len(subtrees), longest)] {
		texts = append(texts, s.String())
	}
	if len(subtrees) > longest {
		texts = append(texts, "...")
	}
	return fmt.Sprintf("the name constraint %q of %q", list+";"+strings.Join(texts, ", "), r.owner)
}

// find cites the first subtree that matches, or returns "".
func (r rule) find(matches func(name) bool) string {
	if i := slices.IndexFunc(r.permitted, matches); i >= 0 {
		return r.cite("permitted", r.permitted[i])
	}
	if i := slices.IndexFunc(r.excluded, matches); i >= 0 {
		return r.cite("excluded", r.excluded[i])
	}
	return ""
}

// citeExcluded cites the first excluded subtree of a kind, or returns "".
func (r rule) citeExcluded(k kind) string {
	r.permitted = nil
	return r.find(func(n name) bool { return n.kind == k })
}

// forbids cites the subtrees that do not allow a name, or returns "".
func (r rule) forbids(n name) string {
	covered := func(subtree name) bool { return subtree.covers(n) }
	if i := slices.IndexFunc(r.excluded, covered); i >= 0 {
		return r.cite("excluded", r.excluded[i])
	}
	if slices.ContainsFunc(r.permitted, covered) {
		return ""
	}
	if permitted := ofKind(r.permitted, n.kind); len(permitted) > 0 {
		return r.cite("permitted", permitted...)
	}
	return ""
}

func ofKind(names []name, k kind) []name {
	return slices.DeleteFunc(slices.Clone(names), func(n name) bool { return n.kind != k })
}

// In reports whether a certificate has name constraints.
func In(c *x509.Certificate) bool { return slices.ContainsFunc(c.Extensions, isConstraints) }

func isConstraints(e pkix.Extension) bool { return e.Id.Equal(oidNameConstraints) }

// readRule reads the extension itself, because package x509 drops the kinds of subtree that it does not enforce.
func readRule(c *x509.Certificate) (r rule, err error) {
	i := slices.IndexFunc(c.Extensions, isConstraints)
	if i < 0 {
		return r, nil
	}
	var constraints struct {
		Permitted []subtree `asn1:"optional,tag:0"`
		Excluded  []subtree `asn1:"optional,tag:1"`
	}
	if _, err := asn1.Unmarshal(c.Extensions[i].Value, &constraints); err != nil {
		return r, err
	}

	r.owner, r.critical = label(c), c.Extensions[i].Critical
	if r.permitted, err = readSubtrees(constraints.Permitted); err != nil {
		return r, err
	}
	r.excluded, err = readSubtrees(constraints.Excluded)
	return r, err
}

type subtree struct{ Base asn1.RawValue }

func readSubtrees(subtrees []subtree) (names []name, _ error) {
	for _, s := range subtrees {
		n, value := name{kind: kind(s.Base.Tag)}, s.Base.Bytes
		switch n.kind {
		case kindEmail, kindDNS, kindURI:
			n.text = string(value)
		case kindIP:
			n.network = net.IPNet{IP: value[:len(value)/2], Mask: value[len(value)/2:]}
		case kindDirectory:
			if _, err := asn1.Unmarshal(value, &n.subject); err != nil {
				return nil, err
			}
		case kindOther:
			var oid asn1.ObjectIdentifier
			if _, err := asn1.Unmarshal(value, &oid); err == nil {
				n.text = oid.String()
			}
		}
		names = append(names, n)
	}
	return names, nil
}
