package push

import (
	"context"
	"fmt"
	"slices"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	checkplace "countersign.io/countersign/server/checks/place"
)

// missingHeaderMinutes is how long a rejection is reported. An Envoy retries within 30 seconds, and an agent reports
// once a minute. The kubelet waits up to five minutes before it restarts a sidecar that did not become ready.
const missingHeaderMinutes = 10

// noteMissingHeader records when the agent last rejected an SDS call that lacked the security header.
func (h *hub) noteMissingHeader(s *Session, ack *nodev1.Ack) {
	if ack != nil && ack.SecondsSinceMissingHeader != nil {
		age := time.Duration(*ack.SecondsSinceMissingHeader) * time.Second
		s.missingHeaderAt.Store(new(h.steady().Add(-age)))
	}
}

// withMissingHeader lists the connected agents and sidecars that have recently rejected such a call.
func (h *hub) withMissingHeader() (ids []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	since := h.steady().Add(-missingHeaderMinutes * time.Minute)
	recent := func(s *Session) bool {
		at := s.missingHeaderAt.Load()
		return at != nil && at.After(since)
	}
	for id, sessions := range h.byAgent {
		if slices.ContainsFunc(sessions, recent) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// ExamineSDS reports this member's agents and sidecars that reject SDS calls because they lack the security header.
func (s *Service) ExamineSDS(_ context.Context, x *checks.Report) {
	what := fmt.Sprintf("an SDS call was rejected in the last %d minutes, because it lacked the header "+
		"workload.spiffe.io. An Envoy or Istio sidecar there gets no certificate", missingHeaderMinutes)
	for _, id := range s.hub.withMissingHeader() {
		where, cure := checkplace.Agent(id), "set sds_without_header: true in agent.yaml and restart the agent"
		if access.IsPodID(id) {
			where = checkplace.General("sidecar of " + id)
			cure = "start countersign-agent sidecar with --sds-without-header"
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem:  what,
			Remedy: "add the header to Envoy's initial_metadata. Istio does not send it, so for Istio " + cure +
				". That gives up a protection (docs/consumers/envoy.md#the-header)",
		})
	}
}
