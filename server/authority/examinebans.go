package authority

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file tells operators whom a ban shuts out, and when a theft has led to no ban.

const allowRootGuide = "docs/operate/upstream-changes.md#return-to-an-earlier-root"

// stillTrusted reports the stolen authorities whose root's key stays in the chain of next, which may be nil.
func (s *Service) stillTrusted(next *identity.Authority) (all []rollout.Status) {
	if next == nil {
		return nil
	}
	for _, a := range s.bans().StillTrusted(next) {
		all = append(all, rollout.Status{
			Holder: rollout.Holder{Kind: rollout.Earlier, Name: a.ID}, State: rollout.NotYet, FollowUp: true,
			Why: "the key of this stolen authority's root (CA pin " + pinOf(a.Anchor()) + ") is still trusted, " +
				"because the new root cross-signs it. Programs that verify SVIDs themselves accept the stolen " +
				"authority until " + a.NotAfter.UTC().Format(time.RFC3339) + ", and anything else that this key signs",
			Todo: rollout.LeaveCrossSigner,
		})
	}
	return all
}

// examineBans reports the keys that are trusted despite a theft, and those that are needed despite a ban.
func (s *Service) examineBans(x *checks.Report) {
	active, ok := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if !ok {
		return
	}
	if pin := s.bannedIn(active); pin != "" { // an earlier release has activated it
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Authority(active.Kind, active.ID),
			Problem: "this authority's chain contains the key of a banned root (CA pin " + pin +
				"). The authority cannot be renewed with that chain, and proxies may reject its SVIDs",
			Remedy: "move to a chain without that key. If nothing was stolen, allow the root instead (" +
				allowRootGuide + ")",
		})
	} else {
		for _, h := range s.stillTrusted(active) {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Authority(active.Kind, h.Name),
				Problem:  h.Why,
				Remedy:   h.Todo,
			})
		}
	}

	bans := s.bans()
	banned, rejected := bans.Banned(), bans.ForProxies(s.cfg.State.Bundle().X509)
	for _, f := range s.cfg.State.Federations() {
		if f.Bundle == nil {
			continue
		}
		for _, root := range f.Bundle.X509 {
			severity, effect := checks.Error, "reject"
			switch {
			case rootcert.KeyIn(root, rejected...):
			case slices.Contains(banned, pinOf(root)): // proxies remember a root for longer than the authorities show
				severity, effect = checks.Warning, "may reject"
			default:
				continue
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Federation(f.TrustDomain),
				Problem: "the bundle of " + f.TrustDomain + " has a root that this cluster banned after a theft (CA " +
					"pin " + pinOf(root) + "), so our proxies " + effect + " that trust domain's SVIDs under this root",
				Remedy: "ask that trust domain's admins to move to another root. If nothing was stolen, allow the " +
					"root instead (" + allowRootGuide + ")",
			})
		}
	}
}
