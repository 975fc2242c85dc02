package presence

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/authority/livesvids"
)

// A node that disappears does not deregister, so its agent's record would stay for ever. The leader therefore records
// periodically which agents are connected to any member, and forgets those that were absent for too long. Bans stay.

// MinAbsence is the shortest Config.ForgetAfter.
const MinAbsence = 14 * 24 * time.Hour

const (
	// checkInterval is the shortest time between two checks. After a new leader starts, or a member becomes reachable
	// again, agents have this long to reconnect before any is forgotten.
	checkInterval = time.Hour
	// checksPerDay is the number of intervals between checks while all members answer.
	checksPerDay = 24
	// seenAnew divides Config.ForgetAfter into periods. An agent's last-seen time is rewritten once per period, at one
	// write per 500 agents.
	seenAnew = 8
	// forgetChunk is how many agents are recorded and forgotten at once.
	forgetChunk = 500
)

// RunLeader looks after absent agents for as long as this member leads.
func (s *Service) RunLeader(ctx context.Context) {
	if s.cfg.ForgetAfter == 0 || !retry.Sleep(ctx, checkInterval) {
		return
	}
	whole := false // every member answered the last check
	task.Task{
		Name:    "remove absent agents",
		Log:     s.cfg.Log,
		Message: "cannot record which agents are connected, so absent agents are not being removed; retrying",
		// An early retry forgets no agent early, because the check after an incomplete one forgets none.
		Backoff: retry.Backoff{Min: time.Minute, Max: checkInterval},
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		all, err := s.checkAttendance(ctx, whole)
		next := checkInterval
		switch {
		case !all:
			next *= checksPerDay / 4
		case whole:
			next *= checksPerDay
		}
		whole = all
		return next, err
	})
}

// checkAttendance records which agents are connected, and reports whether every member answered. Only then, and with
// forget, it forgets the long-absent agents.
func (s *Service) checkAttendance(ctx context.Context, forget bool) (all bool, err error) {
	now, err := s.cfg.Clock.KnownTime(ctx)
	if err != nil {
		return false, err
	}
	c := s.Take(ctx, identity.AuthorityX509, "")
	var seen []string
	for id, p := range c.Parties {
		a, ok := s.cfg.State.Agent(id)
		if !ok || a.Banned || (!p.Connected && now.Sub(p.Seen) > livesvids.GoneAfter) {
			continue
		}
		if now.Sub(times.Later(a.AttestedAt, a.SeenAt)) > s.cfg.ForgetAfter/seenAnew {
			seen = append(seen, id)
		}
	}
	slices.Sort(seen)
	if err := s.cfg.State.SeeAgents(ctx, now, seen); err != nil { // it takes a quorum
		return false, fmt.Errorf("recording which agents are connected: %w", err)
	}
	if len(c.Failed) > 0 {
		s.cfg.Log.Info("not removing absent agents, because a member did not report its connected agents",
			"members", strings.Join(slices.Sorted(maps.Keys(c.Failed)), " "))
		return false, nil
	}
	if !forget {
		return true, nil
	}
	if err := s.forgetInstances(ctx, c, now); err != nil {
		return true, err
	}
	// An agent may have stayed connected this long after its last-seen time was written.
	unwritten := s.cfg.ForgetAfter/seenAnew + checksPerDay*checkInterval
	return true, s.forgetAbsent(ctx, now, now.Add(-s.cfg.ForgetAfter-unwritten))
}

// forgetInstances forgets the cloud instances that no member has seen for livesvids.GoneAfter. Those come and go by the
// thousand, and one that was only stopped attests again by itself. All their SVIDs have expired by then, so no rotation
// needs their records.
func (s *Service) forgetInstances(ctx context.Context, c Result, now time.Time) error {
	before := now.Add(-livesvids.GoneAfter)
	if !c.Oldest.Before(before) { // a member does not know whom it saw before it started
		return nil
	}
	var gone []string
	for _, a := range s.cfg.Access.ActiveAgents() {
		p := c.Parties[a.ID]
		if a.Provider != "" && !p.Connected && p.Seen.Before(before) &&
			times.Later(a.AttestedAt, a.SeenAt).Before(before) {
			gone = append(gone, a.ID)
		}
	}
	if len(gone) == 0 {
		return nil
	}
	if err := s.prepareForgetting(ctx, gone); err != nil {
		return err
	}
	n, err := s.cfg.State.ForgetListed(ctx, now, before, gone)
	if n > 0 {
		s.cfg.Log.Info("removed the agents of cloud instances that were not seen for a day", "agents", n)
	}
	if err != nil {
		return fmt.Errorf("cannot remove the offline agents of cloud instances: %w", err)
	}
	return nil
}

// forgetAbsent forgets the agents that were not seen since before. It writes their audit records first.
func (s *Service) forgetAbsent(ctx context.Context, now, before time.Time) error {
	absent := s.cfg.State.Absent(before)
	if len(absent) == 0 {
		return nil
	}
	if err := s.prepareForgetting(ctx, absent); err != nil {
		return err
	}
	n, err := s.cfg.State.ForgetAgents(ctx, now, before)
	if n > 0 {
		s.cfg.Log.Info("removed agents that have been absent for too long", "agents", n, "since", before)
	}
	if err != nil {
		return fmt.Errorf("removing absent agents: %w", err)
	}
	return nil
}

func (s *Service) prepareForgetting(ctx context.Context, ids []string) error {
	var agents []*identity.Agent
	for _, id := range ids {
		if a, ok := s.cfg.State.Agent(id); ok && !a.Banned {
			agents = append(agents, a)
		}
	}
	if err := s.cfg.BeforeForget(ctx, agents); err != nil {
		return fmt.Errorf("preparing to remove absent agents: %w", err)
	}
	return s.auditForgetting(ctx, ids)
}

func (s *Service) auditForgetting(ctx context.Context, ids []string) error {
	for chunk := range slices.Chunk(ids, forgetChunk) {
		events := make([]audit.Event, len(chunk))
		for i, id := range chunk {
			events[i] = audit.Event{Action: audit.ForgetAgent, Outcome: audit.OK, Subjects: []string{id}}
			a, ok := s.cfg.State.Agent(id)
			if !ok {
				continue
			}
			events[i].Details = nodenames.Details(a)
			if a.Banned {
				events[i].Details = append(events[i].Details, audit.Detail{Key: "ban", Value: "stays"})
			}
		}
		if err := s.cfg.RPC.Record(ctx, events...); err != nil {
			return fmt.Errorf("cannot write the removal of offline agents to the audit log: %w", err)
		}
	}
	return nil
}
