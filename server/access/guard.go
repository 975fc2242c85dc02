package access

import (
	"fmt"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/idindex"
)

// This file keeps operators from the secrets that a guarded policy covers. An ID is guarded if a guarded policy allows
// it something. These are the ways to such a secret, and what closes each:
//
//	the admins' calls on it, or a policy that overlaps the guard   guardRole
//	an allowance for another ID                                    secret.Policies.Decide ignores it
//	minting the ID                                                 guardRole
//	undoing a revocation, a block or a ban                         undoRole
//	an entry that may expand to the ID                             entryRole
//	a change that lets a pod fall back to a guarded default ID     entryRole
//	a new agent that asserts the selectors of an entry             openToOthers: such an entry gives no guarded ID
//	a resource, whose controller has every role                    openToOthers
//	the key of an ACME account                                     guardRole, CheckACMEAccount
//	a kube cluster, a downstream entry, a federation, a backup     they need the role security anyway

func (s *Service) isGuarded(id string) bool {
	patterns := s.currentGuards().patterns
	return len(patterns) > 0 &&
		slices.ContainsFunc(identity.PatternsOf(id), func(p identity.Pattern) bool { return patterns[p] })
}

// mayGiveGuarded reports whether a template could expand to a guarded ID for a workload with these selectors.
func (s *Service) mayGiveGuarded(template string, sel []identity.Selector) bool {
	return s.currentGuards().byID().Any(idindex.OfTemplate(template, sel), func(p identity.Pattern) bool {
		return MayGive(template, sel, p)
	})
}

// MayGive is identity.MayGive.
func MayGive(template string, sel []identity.Selector, p identity.Pattern) bool {
	return identity.MayGive(template, sel, p)
}

// GuardsName reports whether a guarded policy covers the name of a secret, a database or a key.
func (s *Service) GuardsName(name string) bool {
	return s.cfg.State.DecideSecret(nil, name, secret.Read).Guarded
}

// guardRole reserves a request that could lead to a guarded secret. old is the stored entry that it touches, or nil.
func (s *Service) guardRole(t touched, old *identity.Entry) verdict {
	if t.account != "" {
		if a, ok := s.cfg.State.ACMEAccount(t.account); ok {
			t.id = a.SPIFFEID
		}
	}
	switch {
	case t.secret != "" && s.GuardsName(t.secret):
		return verdict{reason: secretGuarded, subject: t.secret}
	case t.id != "" && len(t.id) <= maxIDBytes && s.isGuarded(t.id):
		return verdict{reason: idGuarded, subject: t.id}
	case t.policy != nil:
		return s.policyRole(t.policy)
	case t.next != nil:
		sel, _ := identity.ParseSelectors(t.next.GetSelectors()) // the handler refuses bad ones
		e := &identity.Entry{SPIFFEID: t.next.GetSpiffeId(), Selectors: sel, KeepDefault: t.next.GetKeepDefault()}
		if at := t.next.GetExpiresAt(); at != nil {
			e.ExpiresAt = at.AsTime()
		}
		return s.entryRole(old, e)
	case old != nil:
		return s.entryRole(old, nil)
	}
	return unreserved()
}

func (s *Service) policyRole(r *adminv1.SecretPolicy) verdict {
	if r.GetGuarded() {
		return verdict{reason: policyGuarded}
	}
	if p := s.currentGuards().firstOverlapping(r.GetPrefix()); p != nil {
		return verdict{reason: overlapsGuard, subject: p.Key()}
	}
	return unreserved()
}

// maxIDBytes is the longest SPIFFE ID that a member signs.
const maxIDBytes = 2048

// entryRole is guardRole for a change of an entry. old is nil for a new entry, and e for a deleted one.
func (s *Service) entryRole(old, e *identity.Entry) verdict {
	if len(s.currentGuards().patterns) == 0 {
		return unreserved()
	}
	for _, x := range []*identity.Entry{old, e} {
		if x != nil && s.mayGiveGuarded(x.SPIFFEID, x.Selectors) {
			return verdict{reason: issuesGuardedID}
		}
	}
	releases := old != nil &&
		(e == nil || !slices.Equal(old.Selectors, e.Selectors) || !old.ExpiresAt.Equal(e.ExpiresAt))
	if releases && s.defaultGuarded(old) || e != nil && e.KeepDefault != "" && s.defaultGuarded(e) {
		return verdict{reason: releasesToDefault}
	}
	return unreserved()
}

// defaultGuarded reports whether a pod that the entry matches could have a guarded default ID.
func (s *Service) defaultGuarded(e *identity.Entry) bool {
	if e.NamesProvider() {
		return false
	}
	if !namesPods(e) && slices.ContainsFunc(e.Selectors, func(x identity.Selector) bool { return !x.Proven() }) {
		return false // it matches only host processes
	}
	only := identity.KubeClusterOf(e.Selectors)
	return slices.ContainsFunc(s.cfg.State.KubeClusters(), func(k identity.KubeCluster) bool {
		return k.DefaultID != "" && (only == "" || only == k.Name) &&
			s.mayGiveGuarded(s.cfg.TrustDomain.IDString()+k.DefaultID, e.Selectors)
	})
}

func namesPods(e *identity.Entry) bool {
	return slices.ContainsFunc(e.Selectors, func(x identity.Selector) bool {
		return strings.HasPrefix(string(x), "k8s:")
	})
}

// openToOthers explains how somebody without the role security could take an entry's ID; empty: nobody can. A kube
// cluster's default has no selectors.
func (s *Service) openToOthers(e *identity.Entry) string {
	if identity.ByController(e.ManagedBy) {
		return "the entry is managed by " + e.ManagedBy + ", so anyone who can edit that resource could obtain the " +
			"ID. Use the pods' default ID, or create the entry with \"countersign entry create\""
	}
	if len(e.Selectors) == 0 || namesPods(e) {
		return ""
	}
	return s.loose(e)
}

// checkGuardedGrant holds whatever the order in which the entry and the guard were made.
func (s *Service) checkGuardedGrant(e *identity.Entry, id string) error {
	if !s.isGuarded(id) {
		return nil
	}
	if why := s.openToOthers(e); why != "" {
		return fmt.Errorf("%w: this entry is not restricted enough to issue %s. That ID has access to guarded "+
			"secrets (--guarded), but %s",
			identity.ErrDenied, id, why)
	}
	return nil
}

// checkGuardedEntry refuses an entry that checkGuardedGrant would make useless.
func (s *Service) checkGuardedEntry(e *identity.Entry) error {
	if why := s.openToOthers(e); why != "" && s.mayGiveGuarded(e.SPIFFEID, e.Selectors) {
		return fmt.Errorf("%w: the entry is not restricted enough. Its SPIFFE ID has access to guarded secrets "+
			"(--guarded), but %s",
			identity.ErrInvalid, why)
	}
	return nil
}

// CheckGuard returns the entries that can give an ID of the pattern. It refuses if guarding the pattern would take the
// ID from the workloads of one of them.
func (s *Service) CheckGuard(p identity.Pattern) (entries []string, err error) {
	if err := s.checkGuardOfAccounts(p); err != nil {
		return nil, err
	}
	now := s.cfg.Now()
	for _, e := range s.cfg.State.EntriesGiving(p) {
		if e.Expired(now) {
			continue
		}
		if why := s.openToOthers(e); why != "" {
			return nil, fmt.Errorf("%w: cannot add a guarded secret policy (--guarded) for %s, because entry %s "+
				"is not restricted enough. Currently, %s",
				identity.ErrPrecondition, p, e.ID, why)
		}
		entries = append(entries, e.ID)
	}
	return entries, nil
}
