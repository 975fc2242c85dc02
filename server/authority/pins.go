package authority

import (
	"crypto/x509"
	"slices"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/authority/crosscert"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/authority/rootban"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
)

// A company's old root does not cross-sign its new one, so the CA pin ends as soon as members present the new chain.
// Running agents have the bundle, and fail only at their next start. Nothing but this file tells the operator in time.

// pinOf returns the CA pin of a root, or nothing if the root cannot be parsed.
func pinOf(root []byte) string { return rootban.Pin(root) }

// endsPin reports whether a change of the upstream or its root makes old's pin fail under fresh. Either may be nil.
func (s *Service) endsPin(old, fresh *identity.Authority) bool {
	return old != nil && fresh != nil && len(old.Roots)+len(fresh.Roots) > 0 &&
		!rootcert.KeyIn(old.Anchor(), fresh.Anchor()) && len(crosscert.Of(fresh, s.cfg.State.Foreign())) == 0
}

// pinChanges describes how the pin changes from old to fresh. While fresh is nil, any newer root of a company may be
// the next one.
func (s *Service) pinChanges(old, fresh *identity.Authority) (all []rollout.Status) {
	add := func(root []byte, why, when string) {
		all = append(all, rollout.Status{
			Holder: rollout.Holder{Kind: rollout.OldPin, Name: pinOf(old.Anchor())}, State: rollout.CannotKnow,
			Why: why + " an agent that starts with only this CA pin rejects the members",
			Todo: when + "set ca_pin to " + pinOf(root) + " in configuration files and machine images, and " +
				"replace unused join tokens",
			FollowUp: true,
		})
	}
	const later = "as soon as the new root signs, "
	switch {
	case fresh == nil:
		for _, root := range s.newerRoots(old) {
			add(root, "the upstream CA has a new root. Once that root signs,", later)
		}
	case !s.endsPin(old, fresh):
	case fresh.State == identity.AuthorityPrepared:
		add(fresh.Anchor(), "the root is about to change. After that,", later)
	default:
		add(fresh.Anchor(), "the root has changed, so", "")
	}
	return all
}

// newerRoots returns the company's roots that have another key than the authority's root, and are not older.
func (s *Service) newerRoots(a *identity.Authority) [][]byte {
	current, err := x509.ParseCertificate(a.Anchor())
	if err != nil || s.belowCluster() { // a JWT authority has no root
		return nil
	}
	return slices.DeleteFunc(slices.Clone(s.upstreamBundle().X509), func(der []byte) bool {
		c, err := x509.ParseCertificate(der)
		return err != nil || c.NotBefore.Before(current.NotBefore) || rootcert.KeyIn(der, current.Raw)
	})
}

// examinePinChanges warns from the preparation of an authority under another root until a day after its activation.
// Members cannot see an agent's ca_pin, so the finding is a notice before and after that time.
func (s *Service) examinePinChanges(x *checks.Report) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return
	}
	// An agent with a join token attests only once, and then relies on its saved bundle.
	attestsAgain := func(a identity.Agent) bool { return a.Kind != node.KindJoin }
	report := func(old, fresh *identity.Authority, urgent bool) {
		for _, h := range s.pinChanges(old, fresh) {
			severity := checks.Notice
			if urgent && slices.ContainsFunc(s.cfg.Gates.cfg.Holders.Agents(), attestsAgain) {
				severity = checks.Warning
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  placeOfHolder(h.Holder),
				Problem:  h.Why,
				Remedy:   h.Todo,
			})
		}
	}
	prepared, isPrepared := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityPrepared)
	report(active, prepared, isPrepared)
	var last identity.Authority
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind == active.Kind && a.RetiredAt.After(last.RetiredAt) && s.endsPin(&a, active) {
			last = a
		}
	}
	if last.ID != "" {
		report(&last, active, x.Now.Sub(last.RetiredAt) < strandedWarning)
	}
}
