package chaintrial

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"slices"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
)

// rehearsal is the function that ca.Rehearse returns. If it is nil, the chain allows all names.
type rehearsal func(identity.Issuance) (lost, refused error)

// signs reports whether package ca signs a certificate with these names.
func (r rehearsal) signs(names identity.Issuance) bool {
	if r == nil {
		return true
	}
	_, refused := r(names)
	return refused == nil
}

// tryVerifiers returns why other verifiers reject a certificate that package ca signs. For names with placeholders, it
// reports the first example that fails, or the first that works today and would fail.
func (t *nameTrial) tryVerifiers(names identity.Issuance) (broken []Breakage) {
	partly := false
	for _, example := range t.examples(names) {
		cert := &x509.Certificate{Subject: pkix.Name{CommonName: example.CommonName}, DNSNames: example.DNSNames}
		for _, address := range example.IPAddresses {
			cert.IPAddresses = append(cert.IPAddresses, net.ParseIP(address))
		}
		if !t.next.signs(example) {
			continue
		}

		found := t.chains.breakages("", cert, t.chains.next.Check(cert))
		for i := range found {
			found[i].Partly = partly
			found[i].Holds = found[i].Holds && t.old.signs(example)
		}
		if slices.ContainsFunc(found, holds) {
			return found
		}
		if len(broken) == 0 {
			broken = found
		}
		partly = partly || len(found) == 0
	}
	return broken
}

// examples returns requests without placeholders, in which each value of each name appears at least once.
func (t *nameTrial) examples(names identity.Issuance) (all []identity.Issuance) {
	domains, most := t.chains.next.domains, 1
	var hosts [][]string
	for _, template := range names.DNSNames {
		values := slices.DeleteFunc(nameconstraint.Examples(template, domains), func(host string) bool {
			return !t.next.signs(identity.Issuance{DNSNames: []string{host}})
		})
		if len(values) == 0 {
			return nil
		}
		hosts, most = append(hosts, values), max(most, len(values))
	}

	for _, commonName := range nameconstraint.Examples(names.CommonName, domains) {
		for i := range most {
			example := identity.Issuance{CommonName: commonName, IPAddresses: names.IPAddresses}
			for _, values := range hosts {
				example.DNSNames = append(example.DNSNames, values[i%len(values)])
			}
			all = append(all, example)
		}
	}
	return all
}
