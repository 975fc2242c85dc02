package adminapi

import (
	"slices"
)

// Planned has the kinds of records that this package writes. They check a record against the state after a change.
type Planned struct{ present, after *Service }

// Planned returns the checks for changes that lead to the given state.
func (s *Service) Planned(after State, access Access) Planned {
	cfg := s.cfg
	cfg.State, cfg.Access = after, access
	return Planned{s, New(cfg)}
}

// alone returns the kinds for a single change, which leaves all other records as they are.
func (s *Service) alone() Planned { return Planned{s, s} }

// EntryIDs returns n new IDs in ascending order, which is the order of the entries of one transaction.
func (p Planned) EntryIDs(n int) []string {
	ids, now := make([]string, n), p.present.cfg.Now()
	for i := range ids {
		ids[i] = newEntryID(now)
	}
	slices.Sort(ids)
	return ids
}
