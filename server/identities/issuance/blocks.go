package issuance

import (
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// maxCompared bounds the intentions that are compared for one ID. With more, a blocked default has no substitute.
const maxCompared = 10_000

// unblocked returns the grants that no block withholds, and says why the last of the others is withheld.
//
// Proxies and most programs use a workload's first SVID. So if the default ID is blocked, the next one takes its place,
// and with it other intentions. A block must not add access, so an ID that would gain some in that place is withheld.
func (s *Service) unblocked(all []grant, now time.Time) (kept []grant, why error) {
	set := s.cfg.State.Revocations()
	if !slices.ContainsFunc(all, func(g grant) bool { return set.Blocks(g.ID, now) != nil }) {
		return all, nil
	}
	for i, g := range all {
		replacesDefault := i > 0 && len(kept) == 0
		switch r := set.Blocks(g.ID, now); {
		case r != nil:
			why = r.BlockError(g.ID)
		case replacesDefault && s.mayAllowMore(g.ID, all[0].ID):
			why = fmt.Errorf("%w. The workload's other ID %s is withheld too, because using it as the default could "+
				"give more access",
				set.Blocks(all[0].ID, now).BlockError(all[0].ID), g.ID)
		default:
			kept = append(kept, g)
		}
	}
	return kept, why
}

// mayAllowMore reports whether an intention allows id and not the other, or denies the other and not id.
func (s *Service) mayAllowMore(id, other spiffeid.ID) bool {
	return s.singlesOut(identity.Allow, id.String(), other.String()) ||
		s.singlesOut(identity.Deny, other.String(), id.String())
}

// singlesOut reports whether an intention with the action has id, and not the other, as its source or destination.
func (s *Service) singlesOut(action identity.Action, id, other string) bool {
	from, allFrom := s.cfg.State.IntentionsOverlapping(identity.Pattern(id), "*", maxCompared)
	to, allTo := s.cfg.State.IntentionsOverlapping("*", identity.Pattern(id), maxCompared)
	only := func(p identity.Pattern) bool { return p.Matches(id) && !p.Matches(other) }
	return !allFrom || !allTo || slices.ContainsFunc(slices.Concat(from, to), func(r *identity.Intention) bool {
		return r.Action == action && !r.Shadow && (only(r.From) || only(r.To))
	})
}
