package census

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/server/clock"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/usage"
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
	if s.cfg.ForgetAfter == 0 {
		return
	}
	whole := false // every member answered the last check
	for skip := 0; retry.Sleep(ctx, checkInterval); skip-- {
		if skip > 0 {
			continue
		}
		all, err := s.checkAttendance(ctx, whole)
		if err != nil && ctx.Err() == nil {
			s.cfg.Log.Warn("cannot note which agents are connected: trying again, and none is forgotten until then",
				"error", err)
		}
		switch {
		case !all:
			skip = checksPerDay / 4
		case whole:
			skip = checksPerDay
		}
		whole = all
	}
}

// checkAttendance records which agents are connected, and reports whether every member answered. Only then, and with
// forget, it forgets the long-absent agents.
func (s *Service) checkAttendance(ctx context.Context, forget bool) (all bool, err error) {
	if s.cfg.State.Level() < peers.LevelLastingKeys {
		return false, nil
	}
	now, err := s.cfg.Clock.KnownTime(ctx)
	if err != nil {
		return false, err
	}
	c := s.Take(ctx, identity.AuthorityX509, "")
	var seen []string
	for id, p := range c.Parties {
		a, ok := s.cfg.State.Agent(id)
		if !ok || a.Banned || !p.Connected && now.Sub(p.Seen) > usage.GoneAfter {
			continue
		}
		if now.Sub(clock.Later(a.AttestedAt, a.SeenAt)) > s.cfg.ForgetAfter/seenAnew {
			seen = append(seen, id)
		}
	}
	slices.Sort(seen)
	if err := s.cfg.State.SeeAgents(ctx, now, seen); err != nil { // it takes a quorum
		return false, fmt.Errorf("noting which agents are connected: %w", err)
	}
	if len(c.Failed) > 0 {
		s.cfg.Log.Info("no absent agent is forgotten while a member cannot be asked who is connected to it",
			"members", strings.Join(slices.Sorted(maps.Keys(c.Failed)), " "))
		return false, nil
	}
	if !forget {
		return true, nil
	}
	// An agent may have stayed connected this long after its last-seen time was written.
	unwritten := s.cfg.ForgetAfter/seenAnew + checksPerDay*checkInterval
	return true, s.forgetAbsent(ctx, now, now.Add(-s.cfg.ForgetAfter-unwritten))
}

// forgetAbsent forgets the agents that were not seen since before. It writes their audit records first.
func (s *Service) forgetAbsent(ctx context.Context, now, before time.Time) error {
	absent := s.cfg.State.Absent(before)
	if len(absent) == 0 {
		return nil
	}
	for chunk := range slices.Chunk(absent, forgetChunk) {
		events := make([]audit.Event, len(chunk))
		for i, id := range chunk {
			events[i] = audit.Event{Action: audit.ForgetAgent, Outcome: audit.OK, Subjects: []string{id}}
			if a, ok := s.cfg.State.Agent(id); ok && a.Banned {
				events[i].Details = audit.Details{{Key: "ban", Value: "stays"}}
			}
		}
		if err := s.cfg.RPC.Record(ctx, events...); err != nil {
			return fmt.Errorf("recording which agents are forgotten: %w", err)
		}
	}
	n, err := s.cfg.State.ForgetAgents(ctx, now, before)
	if n > 0 {
		s.cfg.Log.Info("forgot agents that were not seen for long", "agents", n, "since", before)
	}
	if err != nil {
		return fmt.Errorf("forgetting absent agents: %w", err)
	}
	return nil
}
