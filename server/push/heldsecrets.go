package push

import (
	"maps"
	"time"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/secrets/secretcopy"
)

// Each agent reports which versions of secrets its workloads hold. The member keeps the last report after the stream
// has ended, because the workloads outlive their agent and keep what they have. None of this is written anywhere.

const (
	// maxPodHeldBytes bounds the report of a pod without an agent, of which a member serves many more.
	maxPodHeldBytes = 64 << 10
	// podReportTime is how long the report of such a pod outlasts its stream. That is enough to find another member.
	// A pod that has not come back by then was most likely deleted, and its programs with it.
	podReportTime = time.Minute
)

// endedReports is what an agent reported on its past streams.
type endedReports struct {
	isPod bool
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

// rememberHeldSecrets keeps the report of a session that ends. It needs h.mu.
func (h *hub) rememberHeldSecrets(s *Session) {
	if s.heldSecrets == nil {
		return
	}

	r, last := h.endedReports[s.agentID], endedReport{s.heldSecrets, h.now()}
	if s.heldSecrets.Starting {
		r.starting = last
	} else {
		r = endedReports{settled: last}
	}
	r.isPod = s.proven != nil
	h.endedReports[s.agentID] = r

	if len(h.endedReports) > h.sweepReportsAt {
		h.sweepReports()
	}
}

// sweepReports forgets the reports of agents that are no longer on record, and of pods that are gone. It needs h.mu.
func (h *hub) sweepReports() {
	since := h.now().Add(-podReportTime)
	maps.DeleteFunc(h.endedReports, func(id string, r endedReports) bool {
		if r.isPod {
			return r.settled.at.Before(since) && r.starting.at.Before(since)
		}
		return !h.hasAgent(id)
	})
	h.sweepReportsAt = 2*len(h.endedReports) + 1000
}

// HeldSecrets returns what each open stream has reported about a secret, and what the agents had reported when their
// last streams ended.
func (s *Service) HeldSecrets(name string) []*memberv1.AgentHoldings {
	all := s.hub.reports()
	for _, r := range all {
		whole := r.Secrets
		r.Secrets = &nodev1.HeldSecrets{Starting: whole.Starting, Truncated: whole.Truncated}
		for _, x := range whole.Held {
			if x.Name == name {
				r.Secrets.Held = append(r.Secrets.Held, x)
			}
		}
	}
	return all
}

// SecretsHeldNow returns what the connected agents report that their workloads hold. The caller must not modify it.
func (s *Service) SecretsHeldNow() (held []*nodev1.HeldSecret) {
	for _, r := range s.hub.reports() {
		if r.EndedAt == nil {
			held = append(held, r.Secrets.Held...)
		}
	}
	return held
}

func (h *hub) reports() (all []*memberv1.AgentHoldings) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.sweepReports()
	for s := range h.sessions {
		if s.heldSecrets != nil {
			all = append(all, &memberv1.AgentHoldings{Agent: s.agentID, Secrets: s.heldSecrets})
		}
	}
	for id, r := range h.endedReports {
		for _, x := range []endedReport{r.settled, r.starting} {
			if x.secrets != nil {
				all = append(all, &memberv1.AgentHoldings{Agent: id, Secrets: x.secrets, EndedAt: api.TimeToWire(x.at)})
			}
		}
	}
	return all
}
