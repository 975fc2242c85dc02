package push

import (
	"maps"
	"slices"
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// An agent gets the bundles of exactly the trust domains that its workloads' entries federate with. A change of a
// bundle causes work only for the streams that get it.

// GrantedFor is how long a stream keeps a bundle for a new SVID that the agent requested in another call and has not
// reported yet.
const GrantedFor = time.Minute

// federate updates the trust domains that a workload federates with, and resends the bundles if the agent's set has
// changed. The caller holds h.mu.
func (h *hub) federate(w *watch, entries []*identity.Entry) {
	var now []string
	for _, e := range entries {
		now = append(now, e.FederatesWith...)
	}
	slices.Sort(now)
	now = slices.Compact(now)
	if slices.Equal(now, w.federates) {
		return
	}
	s, changed := w.session, false
	for _, td := range now {
		if s.federates[td]++; s.federates[td] == 1 {
			if h.federating[td] == nil {
				h.federating[td] = map[*Session]struct{}{}
			}
			h.federating[td][s] = struct{}{}
			changed = true
		}
	}
	for _, td := range w.federates {
		if s.federates[td]--; s.federates[td] > 0 {
			continue
		}
		delete(s.federates, td)
		delete(h.federating[td], s)
		if len(h.federating[td]) == 0 {
			delete(h.federating, td)
		}
		changed = true
	}
	w.federates = now
	if changed {
		s.refresh(true, false)
	}
}

// federatedWith are the trust domains whose bundles a stream gets.
func (h *hub) federatedWith(s *Session) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := h.now()
	out := slices.Collect(maps.Keys(s.federates))
	for td, until := range s.granted {
		switch {
		case now.After(until):
			delete(s.granted, td)
		case s.federates[td] == 0:
			out = append(out, td)
		}
	}
	slices.Sort(out)
	return out
}

// unsentBundles records that the agent is getting SVIDs that federate with the trust domains. It returns those whose
// bundles some stream of the agent lacks. The response must carry them, or the workload's first update would miss them.
func (h *hub) unsentBundles(agentID string, tds []string) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	streams := h.byAgent[agentID]
	until := h.now().Add(GrantedFor)
	for _, s := range streams {
		for _, td := range tds {
			s.granted[td] = until
		}
	}
	return slices.DeleteFunc(slices.Clone(tds), func(td string) bool {
		return len(streams) > 0 && !slices.ContainsFunc(streams, func(s *Session) bool { return !s.wasSent(td) })
	})
}

// FederatedFor returns the federated bundles that the caller needs for these SVIDs and may lack. A guest has none. An
// agent gets them on its stream, but possibly too late.
func (s *Service) FederatedFor(who rpc.Call, results []*workloadv1.X509Result) []*workloadv1.Bundle {
	var with []string
	for _, r := range results {
		for _, svid := range r.GetSvids() {
			with = append(with, svid.FederatesWith...)
		}
	}
	if len(with) == 0 {
		return nil
	}
	slices.Sort(with)
	with = slices.Compact(with)
	if who.Agent != nil {
		with = s.hub.unsentBundles(who.Agent.ID, with)
	}
	out, _ := s.cfg.Partners.FederatedToWire(with)
	return out
}
