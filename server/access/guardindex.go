package access

import (
	"math"
	"slices"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/idindex"
	"countersign.io/countersign/store/overlap"
)

// guards holds the guarded policies at one revision, and the indexes that spare each change a look at all of them.
// Issuance needs only the patterns, so the indexes are made on first use. No search in them has a limit, because a
// guard that is missed would authorize the change.
type guards struct {
	revision uint64
	policies []secret.Policy           // ordered by prefix and ID
	patterns map[identity.Pattern]bool // of the allowances

	byID     func() *idindex.Index[identity.Pattern]
	byPrefix func() *overlap.Index[int] // positions in policies
	// looseAccounts has, for each pattern, the first ACME account with such an ID for which keyedByOthers holds.
	looseAccounts func() map[identity.Pattern]*identity.ACMEAccount
}

// currentGuards may run at every issuance, so it reads the policies once for each revision.
func (s *Service) currentGuards() *guards {
	revision := s.cfg.State.Revision()
	if known := s.guarded.Load(); known != nil && known.revision == revision {
		return known
	}

	g := &guards{revision: revision, policies: s.cfg.State.GuardedSecretPolicies()}
	g.patterns = map[identity.Pattern]bool{}
	for _, p := range g.policies {
		if !p.Deny {
			g.patterns[p.ID] = true
		}
	}
	g.byID, g.byPrefix = sync.OnceValue(g.indexIDs), sync.OnceValue(g.indexPrefixes)
	g.looseAccounts = sync.OnceValue(s.indexLooseAccounts)
	s.guarded.Store(g)
	return g
}

func (g *guards) indexIDs() *idindex.Index[identity.Pattern] {
	x := new(idindex.Index[identity.Pattern])
	for p := range g.patterns {
		x.Add(idindex.OfPattern(p), string(p), p)
	}
	return x
}

// indexPrefixes takes only the first policy for each prefix, because a verdict names no later one.
func (g *guards) indexPrefixes() *overlap.Index[int] {
	x := overlap.New[int]()
	for i, p := range slices.Backward(g.policies) {
		x.Put(overlap.Key{A: p.Prefix}, i)
	}
	return x
}

func (s *Service) indexLooseAccounts() map[identity.Pattern]*identity.ACMEAccount {
	first := map[identity.Pattern]*identity.ACMEAccount{}
	for _, a := range slices.Backward(s.cfg.State.ACMEAccounts()) {
		if keyedByOthers(&a) {
			for _, p := range identity.PatternsOf(a.SPIFFEID) {
				first[p] = &a
			}
		}
	}
	return first
}

// firstOverlapping returns the first guarded policy that shares a secret with the prefix, or nil.
func (g *guards) firstOverlapping(prefix string) *secret.Policy {
	found, _ := g.byPrefix().Find(prefix, "*", math.MaxInt)
	slices.Sort(found)
	for _, i := range found {
		if p := &g.policies[i]; secret.Covers(p.Prefix, prefix) || secret.Covers(prefix, p.Prefix) {
			return p
		}
	}
	return nil
}
