package push

import (
	"cmp"
	"maps"
	"time"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/secrets/secretcopy"
)

// Each agent reports which versions of secrets its workloads hold. The member keeps the last report after the stream
// has ended, because the workloads outlive their agent and keep what they have. None of this is written anywhere.

// maxPodHeldBytes bounds the report of a sidecar, of which a member serves many more than agents.
const maxPodHeldBytes = 64 << 10

// endedReports is what an agent or a sidecar reported on its past streams.
type endedReports struct {
	// A report of an agent that had just started does not replace the one before it, because it may lack programs.
	settled, starting endedReport
}

type endedReport struct {
	secrets *nodev1.HeldSecrets // nil: there is none
	at      time.Time
}

// setHeldSecrets cuts a report that is too large, because ending the stream would cost the workloads their identities.
func (h *hub) setHeldSecrets(s *Session, report *nodev1.HeldSecrets) {
	room := secretcopy.MaxHeldBytes
	if s.proven != nil {
		room = maxPodHeldBytes
	}

	// The copy has no unknown fields, whose size nothing would bound.
	kept := &nodev1.HeldSecrets{Starting: report.Starting, Truncated: report.Truncated}
	for _, x := range report.Held {
		room -= secretcopy.HeldBytes(x.GetName(), x.GetSpiffeId(), x.GetVersionId())
		if room < 0 {
			kept.Truncated = true
			break
		}
		kept.Held = append(kept.Held, &nodev1.HeldSecret{
			Name: x.GetName(), SpiffeId: x.GetSpiffeId(), VersionId: x.GetVersionId(), Version: x.GetVersion(),
			Place: x.GetPlace(), Count: x.GetCount(),
		})
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	s.heldSecrets = kept
}

func (r *endedReports) add(last endedReport) {
	if last.secrets.Starting {
		r.starting = last
	} else {
		*r = endedReports{settled: last}
	}
}

func (r *endedReports) appendTo(all []*memberv1.AgentHoldings, reporter string) []*memberv1.AgentHoldings {
	for _, x := range []endedReport{r.settled, r.starting} {
		if x.secrets != nil {
			ended := api.TimeToWire(x.at)
			all = append(all, &memberv1.AgentHoldings{Agent: reporter, Secrets: x.secrets, EndedAt: ended})
		}
	}
	return all
}

// rememberHeldSecrets keeps the report of a session that ends. It needs h.mu.
func (h *hub) rememberHeldSecrets(s *Session) {
	if s.heldSecrets == nil {
		return
	}
	last := endedReport{s.heldSecrets, h.now()}
	if s.proven != nil {
		h.rememberSidecar(s, last)
		return
	}

	r := h.endedReports[s.agentID]
	r.add(last)
	h.endedReports[s.agentID] = r
	if len(h.endedReports) > h.sweepReportsAt {
		h.sweepReports()
	}
}

// sweepReports forgets the reports of agents that are no longer on record. It needs h.mu.
func (h *hub) sweepReports() {
	maps.DeleteFunc(h.endedReports, func(id string, _ endedReports) bool { return !h.hasAgent(id) })
	h.sweepReportsAt = 2*len(h.endedReports) + 1000
}

// HeldSecrets returns what each open stream has reported about a secret, and what the agents and sidecars had reported
// when their last streams ended. It leaves out the sidecars that disconnected before since. For lack of room, it may
// also lack those that disconnected up to forgottenUntil.
func (s *Service) HeldSecrets(name string, since time.Time) (all []*memberv1.AgentHoldings, forgottenUntil time.Time) {
	h := s.hub
	h.mu.Lock()
	h.sweepReports()
	all = h.openReports()
	for id, r := range h.endedReports {
		all = r.appendTo(all, id)
	}
	all = h.appendSidecarReports(all, since)
	forgottenUntil = h.sidecarReports.forgottenUntil
	h.mu.Unlock()

	for _, r := range all {
		whole := r.Secrets
		r.Secrets = &nodev1.HeldSecrets{Starting: whole.Starting, Truncated: whole.Truncated}
		for _, x := range whole.Held {
			if x.Name == name {
				r.Secrets.Held = append(r.Secrets.Held, x)
			}
		}
	}
	return all, forgottenUntil
}

// SecretsHeldNow returns what the connected agents report that their workloads hold. The caller must not modify it.
func (s *Service) SecretsHeldNow() (held []*nodev1.HeldSecret) {
	s.hub.mu.Lock()
	open := s.hub.openReports()
	s.hub.mu.Unlock()

	for _, r := range open {
		held = append(held, r.Secrets.Held...)
	}
	return held
}

// openReports needs h.mu.
func (h *hub) openReports() (all []*memberv1.AgentHoldings) {
	for s := range h.sessions {
		if s.heldSecrets != nil {
			all = append(all, &memberv1.AgentHoldings{Agent: cmp.Or(s.sidecarName, s.agentID), Secrets: s.heldSecrets})
		}
	}
	return all
}
