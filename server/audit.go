package server

import (
	"context"
	"strconv"
	"strings"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// Audit remembers what was decided. *audit.Log does.
type Audit interface {
	rpc.Audit
	// Query calls f with the selected lines, in order.
	Query(ctx context.Context, q audit.Query, f func(line []byte) error) error
	// Ready says why nothing can be recorded now; nil if it can.
	Ready() error
}

// audit records events; an error means that what they announce must not be done. What it is not told of who and in which call
// it takes from ctx.
func (s *Server) audit(ctx context.Context, events ...audit.Event) error {
	for i := range events {
		e := &events[i]
		base := s.rpc.Event(ctx, e.Action, e.Outcome)
		if e.Who == (audit.Who{}) {
			e.Who = base.Who
		}
		if e.RequestID == "" {
			e.RequestID = base.RequestID
		}
	}
	return s.cfg.Audit.Record(ctx, events...)
}

// workloadOf are the selectors that say which workload it was: the pod, or the process.
func workloadOf(sel []identity.Selector) []string {
	var out []string
	for _, x := range sel {
		switch x.Name() {
		case "k8s:cluster", "k8s:ns", "k8s:pod-name", "k8s:pod-uid", "unix:uid", "unix:path", "unix:sha256", "systemd:unit":
			out = append(out, string(x))
		}
	}
	return out
}

// noteChanges records what this member sees change in the replicated state by nobody's call: the leader's loops do it, whoever
// leads.
func (s *Server) noteChanges(changes []identity.Change) {
	var bundle, members, seal, level bool
	for _, c := range changes {
		bundle = bundle || c.Bundle || c.Reset
		members = members || c.Members || c.Reset
		seal = seal || c.Seal || c.Reset
		level = level || c.Level || c.Reset
	}
	rev := s.cfg.State.Revision()
	note := func(action audit.Action, subjects []string, details ...audit.Detail) {
		s.cfg.Audit.Note("", audit.Event{Action: action, Outcome: audit.OK, Who: audit.Who{Kind: "self"}, Subjects: subjects, Revision: rev, Details: details})
	}
	if b := s.cfg.State.Bundle(); bundle && b.Sequence > 0 { // or it is a state that is still being rebuilt
		var authorities []string
		for _, a := range s.cfg.State.Authorities() {
			authorities = append(authorities, string(a.Kind)+" "+a.ID+" "+string(a.State))
		}
		note(audit.BundleChange, authorities, audit.Detail{Key: "sequence", Value: strconv.FormatUint(b.Sequence, 10)},
			audit.Detail{Key: "x509_roots", Value: strconv.Itoa(len(b.X509))}, audit.Detail{Key: "jwt_keys", Value: strconv.Itoa(len(b.JWT))})
	}
	if members && len(s.cfg.State.Members()) > 0 {
		var all []string
		for _, m := range s.cfg.State.Members() {
			all = append(all, m.ID+" "+m.Address)
		}
		note(audit.MemberChange, all)
	}
	if (seal || level) && s.cfg.Sealing.on() && len(s.cfg.Sealing.Terms()) > 0 {
		var terms []string
		for _, t := range s.cfg.Sealing.Terms() {
			terms = append(terms, strconv.FormatUint(uint64(t.Number), 10)+" "+string(t.State)+" "+strings.Join(t.Holders, ","))
		}
		note(audit.SealChange, terms, audit.Detail{Key: "level", Value: strconv.FormatUint(uint64(s.cfg.State.Level()), 10)})
	}
}
