package issuance

import (
	"errors"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// This file answers packages search and impact with the steps of issuance itself.

// ServedIDs is ExpectedIDs without the IDs that a block withholds.
func (s *Service) ServedIDs(sel []identity.Selector) []string {
	grants, _ := s.knownGrants(sel)
	grants, _ = s.unblocked(grants, s.cfg.Now())
	ids, _ := idsOf(grants)
	slices.Sort(ids)
	return slices.Compact(ids)
}

// Withheld says why an entry that names an ID does not give it now, or returns nil. The entry's selectors stand for
// its workloads. Without an entry, it says why nobody gets the ID.
func (s *Service) Withheld(e *identity.Entry, id spiffeid.ID) error {
	now := s.cfg.Now()
	if r := s.cfg.State.Revocations().Blocks(id, now); r != nil {
		return r.BlockError(id)
	}
	if e == nil {
		return nil
	}
	if err := s.checkID(e, id, e.Selectors); err != nil {
		return err
	}
	all, unusable, err := s.entitledIfUnblocked(e.Selectors, now)
	if _, known := s.clusterOf(e.Selectors); !known {
		return err
	}
	g, err := s.expandEntry(e, e.Selectors)
	if err != nil { // its placeholders need a workload
		return s.cfg.CA.CheckNames(identity.Issuance{ID: id})
	}
	gives := func(g grant) bool { return g.ID == id }
	kept, blocked := s.unblocked(all, now)
	var surplus *surplusError
	switch {
	case slices.ContainsFunc(kept, gives):
	case slices.ContainsFunc(all, gives):
		return blocked
	case errors.As(unusable, &surplus):
		return surplus
	}
	return s.cfg.CA.CheckNames(g.issuance())
}

// With returns a Service that only decides, and goes by other records, such as those after a planned change.
func (s *Service) With(state State, access Access, providers Providers) *Service {
	cfg := s.cfg
	cfg.State, cfg.Access, cfg.Providers = state, access, providers
	return &Service{cfg: cfg}
}
