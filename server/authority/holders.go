package authority

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/rootcert"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/authority/crosscert"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/authority/rootban"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file tells operators whom a rotation has reached, from the list in package rollout.

const (
	// holdersTime bounds the census of a report. The parties of a member that is slower count as unknown.
	holdersTime = 2 * time.Second
	// strandedWarning is how long after a revocation the check warns of holders that it knows nothing about, or that
	// keep an upstream's root. Nothing in this cluster could clear that warning, so it then becomes a notice.
	strandedWarning = 24 * time.Hour
)

// replacement describes the change from old to fresh, which may be nil, as far as the authorities record it.
func (s *Service) replacement(old, fresh *identity.Authority) *rollout.Replacement {
	r := &rollout.Replacement{Old: old, New: fresh, Tainted: !old.TaintedAt.IsZero(), Now: s.cfg.Now()}
	if fresh != nil {
		r.Sequence, r.Wait = fresh.Sequence, max(0, fresh.ActivatedAt.Sub(fresh.PreparedAt))
		r.CrossSigned = len(crosscert.Of(fresh, s.cfg.State.Foreign())) > 0
	}
	if old.State == identity.AuthorityRevoked {
		r.Sequence = s.cfg.State.Bundle().Sequence
	}
	if active, ok := s.findAuthority(old.Kind, "", identity.AuthorityActive); ok && len(old.Roots) > 0 {
		r.RootWithdrawn = !rootcert.In(old.Anchor(), s.upstreamBundle().X509...)
		r.RootKeeper = s.rootKeeper(old)
		r.RootStays = !r.RootWithdrawn || r.RootKeeper != nil
		r.NewParent = signerOf(active) != signerOf(old)
	}
	return r
}

// rootKeeper returns an authority that keeps old's root trusted after old is revoked, or nil.
func (s *Service) rootKeeper(old *identity.Authority) *identity.Authority {
	for _, a := range s.cfg.State.Authorities() {
		leavesToo := a.State == identity.AuthorityTainted && old.State != identity.AuthorityRevoked
		if a.ID != old.ID && a.State.Vouched() && !leavesToo && rootcert.In(old.Anchor(), rootban.Above(&a)...) {
			return &a
		}
	}
	return nil
}

// successorOf returns the authority that began to sign when old stopped, or else the active one.
func (s *Service) successorOf(old *identity.Authority) *identity.Authority {
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind == old.Kind && a.ID != old.ID && a.ActivatedAt.Equal(old.RetiredAt) {
			return &a
		}
	}
	active, _ := s.findAuthority(old.Kind, "", identity.AuthorityActive)
	return active
}

// judgeHolders returns the status of every holder.
func (s *Gates) judgeHolders(ctx context.Context, r *rollout.Replacement) []rollout.Status {
	ctx, cancel := context.WithTimeout(ctx, holdersTime)
	defer cancel()
	parties := s.cfg.Census.Take(ctx, r.Old.Kind, r.Old.ID).Parties
	return append(s.cfg.Holders.Silent(r), s.cfg.Holders.Reporting(r, parties, s.cfg.Now())...)
}

// newAuthorityOf returns the authority that a rotation activates, or nil if that does not exist yet.
func (s *Service) newAuthorityOf(r *identity.Rotation) (fresh *identity.Authority) {
	if r.New != "" {
		fresh, _ = s.findAuthority(r.Kind, r.New, "")
	} else if r.Kind == identity.AuthorityX509 && s.cfg.Upstream != nil { // a renewal may have prepared it
		fresh, _ = s.findAuthority(r.Kind, "", identity.AuthorityPrepared)
	}
	return fresh
}

// holdersOfRotation reports on a rotation, which need not have begun.
func (s *Service) holdersOfRotation(ctx context.Context, r *identity.Rotation, dry bool) []*adminv1.TrustHolder {
	old, ok := s.findAuthority(r.Kind, r.Old, "")
	if !ok || r.Phase == identity.RotationRolledBack {
		return nil
	}
	fresh := s.newAuthorityOf(r)
	change := s.replacement(old, fresh)
	change.Tainted, change.Compromised = change.Tainted || r.Taint, r.Compromised
	if old.State == identity.AuthorityActive && !r.Compromised {
		change.Wait = cmp.Or(r.AckDeadline, math.MaxInt64)
	}
	all := countAgents(s.cfg.Gates.judgeHolders(ctx, change), maxNamed)
	all = slices.Concat(all, s.pinChanges(old, fresh), s.stillTrusted(fresh), s.spared(r, old))
	for _, a := range s.alsoRevoked(r) {
		all = append(all, revokedToo(a))
	}
	if dry { // once the rotation runs, its gate shows what is left
		all = append(all, s.cutOff(ctx, r, old)...)
	}
	return s.holdersToWire(all, dry)
}

// spared reports the earlier authorities that a tainted rotation leaves trusted, such as those from renewals below an
// upstream. Only an emergency rotation ends them, because a taint would also end a root that clients are still leaving.
func (s *Service) spared(r *identity.Rotation, old *identity.Authority) (all []rollout.Status) {
	if !r.Taint || r.Compromised {
		return nil
	}
	for _, a := range s.cfg.State.Authorities() {
		earlier := a.Kind == r.Kind && a.ID != r.Old && a.ID != r.New && !a.NotBefore.After(old.NotBefore)
		if !earlier || a.State != identity.AuthorityRetiring {
			continue
		}
		all = append(all, rollout.Status{
			Holder: rollout.Holder{Kind: rollout.Earlier, Name: a.ID}, State: rollout.NotYet, FollowUp: true,
			Why: "this rotation does not revoke that authority, so its SVIDs stay valid until they expire",
		})
	}

	// One command revokes them all, and a second would then fail.
	if len(all) > 0 {
		last := &all[len(all)-1]
		last.Todo = "if an SVID of an earlier authority was stolen, revoke all those authorities in an emergency " +
			"rotation: `countersign authority taint --now --kind " + string(r.Kind) + " -- " + last.Name + "`"
	}
	return all
}

// revokedToo reports an authority that an emergency revokes although the operator has not named it.
func revokedToo(a *identity.Authority) rollout.Status {
	return rollout.Status{
		Holder: rollout.Holder{Kind: rollout.Earlier, Name: a.ID}, State: rollout.NotYet,
		Why: "the members still hold this authority's key, so the rotation taints and revokes it too",
	}
}

// holdersOfTaint reports on the taint of an authority that no longer signs.
func (s *Service) holdersOfTaint(ctx context.Context, old *identity.Authority, dry bool) []*adminv1.TrustHolder {
	change := s.replacement(old, s.successorOf(old))
	change.Tainted = true
	return s.holdersToWire(countAgents(s.cfg.Gates.judgeHolders(ctx, change), maxNamed), dry)
}

// holdersToWire converts a report. With --strict, the commands of every release refuse a change if its dry run lists
// anything to do. A dry run therefore gives a follow-up as a part of the explanation.
func (s *Service) holdersToWire(all []rollout.Status, dry bool) []*adminv1.TrustHolder {
	out, names := rollout.ToWire(all), nodenames.Among(s.cfg.Gates.cfg.Holders.Agents())
	for i, h := range all {
		out[i].AgentName = names.Name(h.Name)
		if dry && h.FollowUp && h.Todo != "" {
			out[i].Why, out[i].Todo = h.Why+". After this change, "+h.Todo, ""
		}
	}
	return out
}

// countAgents keeps the names of so many stranded agents, and replaces the other agents by a count for each status.
func countAgents(all []rollout.Status, named int) (out []rollout.Status) {
	var groups []rollout.Status
	counts := map[rollout.Status]int{}
	for _, h := range all {
		switch {
		case h.Kind != rollout.Agent:
			out = append(out, h)
		case h.Stranded && named > 0:
			out, named = append(out, h), named-1
		default:
			h.Name = ""
			if counts[h] == 0 {
				groups = append(groups, h)
			}
			counts[h]++
		}
	}
	for _, h := range groups {
		n := counts[h]
		h.Group, h.Agents = true, n
		h.Name = fmt.Sprintf("(%d of them)", n)
		out = append(out, h)
	}
	return out
}

// examinePins names the pin that ends when the prepared root signs, which a scheduled rotation tells nobody else.
func (s *Service) examinePins(x *checks.Report) {
	active, signs := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityActive)
	if _, prepared := s.findAuthority(identity.AuthorityX509, "", identity.AuthorityPrepared); !signs || !prepared {
		return
	}
	for _, h := range s.cfg.Gates.cfg.Holders.ChainLimits(active, x.Now) {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  placeOfHolder(h.Holder),
			Problem:  "a new root is prepared, and " + h.Why,
			Remedy:   h.Todo,
		})
	}
}

// examineHolders names those who may still trust a tainted authority, and will not follow without an operator.
func (s *Service) examineHolders(ctx context.Context, x *checks.Report) {
	const namedAgents, censuses = 3, 4
	tainted := slices.DeleteFunc(slices.Clone(s.cfg.State.Authorities()), func(a identity.Authority) bool {
		return a.TaintedAt.IsZero() || !x.Now.Before(a.NotAfter)
	})
	slices.SortFunc(tainted, func(a, b identity.Authority) int { return b.TaintedAt.Compare(a.TaintedAt) })
	reported := map[rollout.Holder]bool{}
	for i, old := range tainted {
		change := s.replacement(&old, s.successorOf(&old))
		all := s.cfg.Gates.cfg.Holders.Silent(change)
		if i < censuses {
			all = countAgents(s.cfg.Gates.judgeHolders(ctx, change), namedAgents)
		}
		recent := old.RevokedAt.IsZero() || x.Now.Sub(old.RevokedAt) < strandedWarning
		for _, h := range all {
			// Later, an absent agent has probably left since, which another check reports.
			if !h.Stranded || reported[h.Holder] || (h.Kind == rollout.Agent && !recent) {
				continue
			}
			reported[h.Holder] = true
			severity := checks.Notice
			if (recent && !h.Presumed) || (h.State == rollout.NotYet && !h.KeepsRoot) {
				severity = checks.Warning
			}
			progress := "the members cannot confirm that it was replaced here"
			if h.State == rollout.NotYet {
				progress = "has not been replaced here yet"
			}
			if h.KeepsRoot {
				progress = "is still accepted by that cluster"
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  placeOfHolder(h.Holder),
				Problem:  fmt.Sprintf("%s authority %s was tainted, and %s: %s", old.Kind, old.ID, progress, h.Why),
				Remedy:   h.Todo,
			})
		}
	}
}

// placeOfHolder makes a holder's record the subject of a finding, if it has one.
func placeOfHolder(h rollout.Holder) place.Place {
	text := string(h.Kind) + " " + h.Name
	if h.Group {
		return place.General(text)
	}
	switch h.Kind {
	case rollout.Agent:
		return place.Agent(h.Name)
	case rollout.Downstream:
		return place.Downstream(h.Name)
	case rollout.ACME:
		return place.ACMEAccount(h.Name)
	case rollout.Partner:
		return place.Federation(h.Name).Called(text)
	case rollout.Pin:
		return place.KubeCluster(h.Name).Part("pin of")
	case rollout.Pods:
		return place.KubeCluster(h.Name).Part("pods of")
	}
	return place.General(text)
}
