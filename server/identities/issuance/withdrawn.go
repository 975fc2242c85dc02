package issuance

import (
	"slices"

	"countersign.io/countersign/identity"
)

// If the members refuse a resource's new ID because a deny would stop applying, the controller adds identity.Withdrawn
// to the resource's entries. Their pods must not fall back to the default ID, which would escape that deny just as
// well. So a withdrawn entry gives nothing, but still takes the default ID from its pods.

// lacksDefault reports whether a withdrawn entry keeps the default ID from a pod that has no other entry.
func (s *Service) lacksDefault(sel []identity.Selector) bool {
	cluster, registered := s.cfg.State.KubeCluster(identity.HostingKubeCluster(sel))
	taken := false
	for _, e := range s.cfg.State.Match(withWithdrawn(sel)) {
		i := slices.Index(e.Selectors, identity.Withdrawn)
		if i < 0 {
			continue
		}
		before := *e
		before.Selectors = slices.Concat(e.Selectors[:i], e.Selectors[i+1:])
		if before.ProcessesOnly() || (registered && cluster.Excludes(&before)) {
			continue
		}
		if e.KeepDefault != "" { // the pod had the default ID before, so it gains nothing
			return false
		}
		taken = true
	}
	return taken
}

// factsMatter reports whether an entry, also a withdrawn one, could match a pod by its labels or owner.
func (s *Service) factsMatter(sel []identity.Selector) bool {
	return s.cfg.State.FactsMatter(withWithdrawn(sel))
}

// withWithdrawn returns a sorted copy of sel with which withdrawn entries match too.
func withWithdrawn(sel []identity.Selector) []identity.Selector {
	i, _ := slices.BinarySearch(sel, identity.Withdrawn)
	return slices.Concat(sel[:i], []identity.Selector{identity.Withdrawn}, sel[i:])
}
