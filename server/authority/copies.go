package authority

import (
	"slices"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file is about the records and settings that hold a copy of our roots.

// waitForDatabases waits until the programs of the databases that follow our roots have a prepared authority's root.
func (s *Gates) waitForDatabases(g *gate, a *identity.Authority) {
	list := s.cfg.Holders
	if a.Kind != identity.AuthorityX509 || list.Databases == nil || !list.BringsRoot(a) {
		return
	}
	for _, c := range list.Databases(a) {
		if c.Lag != "" {
			g.wait(c.Until, secret.DatabasePrefix+c.Name, "%s", c.Lag)
		} else if c.Follows {
			g.pass()
		}
	}
}

// examineCopies names the copies that a rotation has broken, or would break. Every member has its own settings, but
// only the one that was asked reports the records.
func (s *Service) examineCopies(x *checks.Report, asked bool) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return
	}
	prepared, isPrepared := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityPrepared)

	for _, c := range s.cfg.Gates.cfg.Holders.Copies(nil) {
		if c.Follows || (!asked && c.Kind != rollout.Setting) {
			continue
		}
		// A company's root also verifies servers that have no SVID, so such a copy is probably no fault.
		created, hasActive := s.ownRootsAmong(c.CreatedRoots()), rollout.HoldsRoot(c.PEM, active.Anchor())
		severity, problem := checks.Notice, ""
		switch {
		case !hasActive && len(created) > 0:
			severity = checks.Warning
			problem = "the CA certificates include a root of this trust domain, but not the one that now signs"
		case !hasActive, isPrepared && rollout.HoldsRoot(c.PEM, prepared.Anchor()):
			continue
		case isPrepared:
			problem = "a new root is prepared, but the CA certificates include only the current one"
			if len(created) > 0 {
				severity = checks.Warning
			}
		case len(created) > 0:
			problem = "the CA certificates include a copy of this trust domain's root, which the next rotation " +
				"will not update"
		default:
			continue
		}
		x.Put(finding.Finding{Severity: severity, Subject: s.placeOfCopy(c), Problem: problem, Remedy: c.Todo()})
	}
}

// ownRootsAmong keeps the certificates that are or were roots of this trust domain.
func (s *Service) ownRootsAmong(certs [][]byte) [][]byte {
	if len(certs) == 0 {
		return nil
	}
	history, _ := s.cfg.State.RootHistory() // the check of the audit log reports a state that cannot be read
	return slices.DeleteFunc(certs, func(der []byte) bool {
		return !slices.ContainsFunc(history, func(c anchor.Certificate) bool { return rootcert.In(der, c.DER) })
	})
}

func (s *Service) placeOfCopy(c rollout.Copy) place.Place {
	switch c.Kind {
	case rollout.Database:
		return place.Database(c.Name)
	case rollout.Provider:
		return place.Provider(c.Name)
	case rollout.KubeCluster:
		return place.KubeCluster(c.Name)
	case rollout.Kubeconfig:
		return place.KubeCluster(c.Name).Part("kubeconfig of")
	}
	return place.Member(s.cfg.MemberID).Part(c.Name + " of")
}
