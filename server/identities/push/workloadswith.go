package push

import "countersign.io/countersign/identity"

// WorkloadsWith returns the selectors of each workload that holds an SVID, and has all selectors of one of the lists.
// An empty list stands for all workloads. Otherwise the cost depends only on the workloads that the lists select.
func (h *hub) WorkloadsWith(lists [][]identity.Selector) (all [][]identity.Selector) {
	seen := map[*watch]bool{}
	for _, sel := range lists { // one at a time, so that notifications do not wait for all
		all = append(all, h.unseenWorkloadsWith(sel, seen)...)
	}
	return all
}

func (h *hub) unseenWorkloadsWith(sel []identity.Selector, seen map[*watch]bool) (out [][]identity.Selector) {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := map[*watch]struct{}{}
	h.collectWatches(sel, found)
	if len(sel) == 0 {
		for s := range h.sessions {
			for _, w := range s.watches {
				found[w] = struct{}{}
			}
		}
	}

	for w := range found {
		streams := h.byAgent[w.session.agentID]
		if !seen[w] && len(w.held) > 0 && w.session == streams[len(streams)-1] {
			seen[w] = true
			out = append(out, w.selectors())
		}
	}
	return out
}
