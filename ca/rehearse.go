package ca

import (
	"cmp"
	"crypto/x509"
	"slices"

	"countersign.io/countersign/ca/nameconstraint"
	"countersign.io/countersign/identity"
)

// Rehearse continues the trial of NewX509AuthorityUnder with the names of real certificates. That trial has covered
// every SPIFFE ID already, because a name constraint applies only to an ID's trust domain.
//
// try decides as CheckNames would under each of the two authorities. lost names something that old can sign and next
// cannot. refused says that next cannot sign the certificate at all, whatever old does. A DNS name or a common name may
// have placeholders, such as {k8s:ns}, for which try uses examples inside and outside of each constraint. try is nil if
// the chain of next constrains no names.
func Rehearse(old, next *identity.Authority) (try func(identity.Issuance) (lost, refused error), err error) {
	var r rehearsal
	if r.next, err = r.readRules(next); err != nil || r.next == nil {
		return nil, err
	}
	if r.old, err = r.readRules(old); err != nil {
		return nil, err
	}
	return r.try, nil
}

type rehearsal struct {
	old, next *nameRules
	domains   []string // all that either chain permits or excludes
}

// readRules returns the rules of an authority's chain, and adds the chain's domains to the rehearsal.
func (r *rehearsal) readRules(a *identity.Authority) (*nameRules, error) {
	chain, err := x509.ParseCertificates(slices.Concat(a.Anchor(), slices.Concat(a.Chain...), a.Cert))
	if err != nil {
		return nil, err
	}
	for _, c := range chain {
		r.domains = slices.Concat(r.domains, c.PermittedDNSDomains, c.ExcludedDNSDomains)
	}
	return newNameRules(chain)
}

func (r *rehearsal) try(names identity.Issuance) (lost, refused error) {
	worksToday := true
	for _, examples := range r.examples(names) {
		var oldSigns, nextSigns bool
		var first error
		for _, example := range examples {
			before, after := r.old.check(example), r.next.check(example)
			if before == nil {
				lost = cmp.Or(lost, after)
			}
			oldSigns, nextSigns, first = oldSigns || before == nil, nextSigns || after == nil, cmp.Or(first, after)
		}

		worksToday = worksToday && oldSigns
		if !nextSigns {
			refused = cmp.Or(refused, first)
		}
	}

	if !worksToday { // one forbidden name prevents the whole certificate
		return nil, refused
	}
	return lost, refused
}

// examples returns, for each name of a certificate, the requests that stand for the name's possible values.
func (r *rehearsal) examples(names identity.Issuance) [][]identity.Issuance {
	all := [][]identity.Issuance{{{IPAddresses: names.IPAddresses}}}
	for _, template := range names.DNSNames {
		var requests []identity.Issuance
		for _, name := range nameconstraint.Examples(template, r.domains) {
			requests = append(requests, identity.Issuance{DNSNames: []string{name}})
		}
		all = append(all, requests)
	}

	var requests []identity.Issuance
	for _, name := range nameconstraint.Examples(names.CommonName, r.domains) {
		if readsAsHost(name, false) && !readsAsHost(name, len(names.DNSNames) > 0) {
			name = "" // the certificate's DNS names exempt it
		}
		requests = append(requests, identity.Issuance{CommonName: name})
	}
	return append(all, requests)
}
