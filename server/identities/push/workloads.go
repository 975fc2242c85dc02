package push

import (
	"iter"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/server/authority/livesvids"
)

// maxUnixTime is the end of the year 9999. One later time from an agent would keep a whole answer from being printed.
const maxUnixTime = 253402300799

// Workloads yields the workloads of a connected agent, or of all agents and sidecars if agentID is empty. It copies one
// agent's at a time, so that notifications do not wait for the caller.
func (s *Service) Workloads(agentID string) iter.Seq[livesvids.Workload] {
	return func(yield func(livesvids.Workload) bool) {
		agents := []string{agentID}
		if agentID == "" {
			s.hub.mu.Lock()
			agents = slices.Collect(maps.Keys(s.hub.byAgent))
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
func (h *hub) workloadsOf(agentID string) (out []livesvids.Workload) {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.byAgent[agentID]
	if len(all) == 0 {
		return nil
	}
	newest := all[len(all)-1]
	for _, w := range newest.watches {
		one := livesvids.Workload{Selectors: w.selectors(), Entries: w.entryIDs(), SVIDs: w.svids()}
		if newest.proven == nil {
			one.Agent, one.Hostname = agentID, newest.hostname
		}
		slices.Sort(one.Entries)
		out = append(out, one)
	}
	return out
}

// svids returns those that have not expired.
func (w *watch) svids() (all []livesvids.SVID) {
	for _, x := range w.held {
		if x.expired {
			continue
		}
		svid := livesvids.SVID{Entry: x.id}
		if 0 < x.notAfter && x.notAfter <= maxUnixTime {
			svid.NotAfter = time.Unix(x.notAfter, 0)
		}
		all = append(all, svid)
	}
	return all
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
