package push

import (
	"iter"
	"maps"
	"slices"

	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/server/usage"
)

// Workloads yields the workloads of a connected agent, or of all agents and sidecars if agentID is empty. It copies one
// agent's at a time, so that notifications do not wait for the caller.
func (s *Service) Workloads(agentID string) iter.Seq[usage.Workload] {
	return func(yield func(usage.Workload) bool) {
		agents := []string{agentID}
		if agentID == "" {
			s.hub.mu.Lock()
			agents = keys(s.hub.byAgent)
			s.hub.mu.Unlock()
		}
		for _, id := range agents {
			for _, w := range s.hub.workloadsOf(id) {
				if !yield(w) {
					return
				}
			}
		}
	}
}

// workloadsOf reads the agent's newest stream.
func (h *hub) workloadsOf(agentID string) (out []usage.Workload) {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.byAgent[agentID]
	if len(all) == 0 {
		return nil
	}
	for _, w := range all[len(all)-1].watches {
		one := usage.Workload{Selectors: w.selectors(), Entries: w.entryIDs()}
		slices.Sort(one.Entries)
		out = append(out, one)
	}
	return out
}

// LiveWorkloads returns for how many workloads the connected agents and sidecars hold an SVID.
func (s *Service) LiveWorkloads() (n int) {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	for _, all := range s.hub.byAgent {
		n += all[len(all)-1].holding
	}
	return n
}

// HasSidecars reports whether a pod without an agent is connected. The workloads of identity providers do not count.
func (s *Service) HasSidecars() bool {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	return s.hub.pods > s.hub.provided.all
}

// SidecarClusters returns the kube clusters of which such a pod is connected, sorted.
func (s *Service) SidecarClusters() []string {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	return slices.Sorted(maps.Keys(s.hub.sidecars))
}

// countSidecar needs h.mu.
func (h *hub) countSidecar(s *Session, n int) {
	cluster := origin.Value(s.proven, "k8s:cluster")
	h.sidecars[cluster] += n
	if cluster == "" || h.sidecars[cluster] == 0 {
		delete(h.sidecars, cluster)
	}
}
