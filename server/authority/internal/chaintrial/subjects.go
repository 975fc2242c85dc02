package chaintrial

import (
	"bytes"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// A name constraint on directory names limits the subjects of all certificates below it (RFC 5280 section 4.2.1.10).
// Package x509 rejects a critical one and ignores any other, but OpenSSL enforces both. This file only predicts
// OpenSSL's verdict, and never makes a certificate trusted.

// subjectRule is one certificate's constraint on directory names.
type subjectRule struct {
	owner               string
	permitted, excluded []pkix.RDNSequence
}

// parseSubjectRule reads the value of a name constraints extension.
func parseSubjectRule(der []byte) (rule subjectRule, err error) {
	var constraints struct {
		Permitted []subtree `asn1:"optional,tag:0"`
		Excluded  []subtree `asn1:"optional,tag:1"`
	}
	if _, err := asn1.Unmarshal(der, &constraints); err != nil {
		return rule, err
	}
	if rule.permitted, err = directoryNames(constraints.Permitted); err != nil {
		return rule, err
	}
	rule.excluded, err = directoryNames(constraints.Excluded)
	return rule, err
}

type subtree struct{ Base asn1.RawValue }

const tagDirectoryName = 4

func directoryNames(subtrees []subtree) (names []pkix.RDNSequence, _ error) {
	for _, s := range subtrees {
		if s.Base.Class != asn1.ClassContextSpecific || s.Base.Tag != tagDirectoryName {
			continue
		}
		var name pkix.RDNSequence
		if _, err := asn1.Unmarshal(s.Base.Bytes, &name); err != nil {
			return nil, err
		}
		names = append(names, name)
	}
	return names, nil
}

// allows reports whether a subject begins with one of the permitted names, and with none of the excluded ones.
func (r subjectRule) allows(subject pkix.RDNSequence) bool {
	begins := func(base pkix.RDNSequence) bool {
		return len(base) <= len(subject) && slices.EqualFunc(base, subject[:len(base)], sameAttributes)
	}
	permitted := len(r.permitted) == 0 || slices.ContainsFunc(r.permitted, begins)
	return len(subject) == 0 || (permitted && !slices.ContainsFunc(r.excluded, begins))
}

// sameAttributes ignores the type of a string, its case and its extra spaces.
func sameAttributes(a, b pkix.RelativeDistinguishedNameSET) bool {
	return slices.EqualFunc(a, b, func(a, b pkix.AttributeTypeAndValue) bool {
		x, y := strings.Fields(fmt.Sprint(a.Value)), strings.Fields(fmt.Sprint(b.Value))
		return a.Type.Equal(b.Type) && slices.EqualFunc(x, y, strings.EqualFold)
	})
}

// subjectRules are the rules of a whole chain.
type subjectRules []subjectRule

func (rules subjectRules) check(subject pkix.RDNSequence) error {
	for _, r := range rules {
		if !r.allows(subject) {
			return fmt.Errorf("the constraint on directory names in %q does not allow the subject %q", r.owner, subject)
		}
	}
	return nil
}

// readSubjectRules returns the rules for all that an authority signs, or an error if the chain violates them itself.
func readSubjectRules(a *identity.Authority) (rules subjectRules, _ error) {
	chain, err := x509.ParseCertificates(slices.Concat(a.Cert, slices.Concat(a.Chain...), a.Anchor()))
	if err != nil {
		return nil, err
	}

	for _, c := range slices.Backward(chain) {
		if len(rules) > 0 && !bytes.Equal(c.RawSubject, c.RawIssuer) { // a self-issued certificate is exempt
			var subject pkix.RDNSequence
			if _, err := asn1.Unmarshal(c.RawSubject, &subject); err != nil {
				return nil, fmt.Errorf("the subject %q cannot be read: %w", c.Subject, err)
			}
			if err := rules.check(subject); err != nil {
				return nil, err
			}
		}

		for _, e := range c.Extensions {
			if !e.Id.Equal(oidNameConstraints) {
				continue
			}
			rule, err := parseSubjectRule(e.Value)
			if err != nil {
				return nil, fmt.Errorf("the name constraints of %q cannot be read: %w", c.Subject, err)
			}
			if len(rule.permitted)+len(rule.excluded) > 0 {
				rule.owner = c.Subject.String()
				rules = append(rules, rule)
			}
		}
	}
	return rules, nil
}

var oidNameConstraints = asn1.ObjectIdentifier{2, 5, 29, 30}

// trySubjects tries the subjects of the chain, of the members' issuers, and of the SVIDs that have one.
func (t *Trial) trySubjects(old, next *identity.Authority) (broken []Breakage) {
	before, oldErr := readSubjectRules(old)
	after, nextErr := readSubjectRules(next)
	report := func(who string, today, then error) {
		if then != nil && (next.State == identity.AuthorityActive || (oldErr == nil && today == nil)) {
			broken = append(broken, Breakage{
				who: who, what: "is rejected by programs that use OpenSSL, because " + then.Error(),
				Remedy: "have the upstream CA's certificate issued without a constraint on directory names",
			})
		}
	}
	report("every X.509-SVID", nil, nextErr)
	if len(after) == 0 {
		return broken
	}

	try := func(who string, name pkix.Name) {
		report(who, before.check(name.ToRDNSequence()), after.check(name.ToRDNSequence()))
	}
	ours := []string{identity.Organization}
	for _, m := range t.State.Members() {
		try("every X.509-SVID from member "+m.ID, pkix.Name{Organization: ours, CommonName: m.ID})
	}
	if t.HashedSubject {
		try("every X.509-SVID with a subject from x509_hashed_subject", pkix.Name{SerialNumber: "HASH"})
	}
	for who, names := range t.certifiedNames() {
		try("the certificate of "+who, pkix.Name{CommonName: names.CommonName})
	}
	return slices.Compact(broken) // an ACME account has one order for each name
}
