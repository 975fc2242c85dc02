package operator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/peers"
)

// This file decides when an entry's power (an admin role, or downstream) begins below level 5, where power goes by an
// SVID's ID and time of issue. A partitioned member does not know a new entry. For up to max_staleness it treats the ID
// as an ordinary one and issues it by older entries. Those SVIDs must not gain the power. The power therefore begins
// once all members have the entry, or the missing member has stopped issuing. The entry then gets a new revision, which
// makes agents renew its SVIDs.

const (
	// powerMargin is added to max_staleness, because a member may have heard from the leader just after it was polled.
	powerMargin = 15 * time.Second
	// powerTime is the following period, in which the leader starts the power even if members are missing. Without a
	// leader, the power begins at its end, and agents get a new SVID only at the regular renewal.
	powerTime = 2 * time.Minute
)

// powerFrom returns the PowerSince for a change; zero: the change gives no new power. It is never "now", because even a
// member in contact may lack the entry; see beginSoon. old is the replaced entry, or nil.
func (s *Service) powerFrom(ctx context.Context, now time.Time, old, e *identity.Entry) time.Time {
	if level := s.cfg.State.Level(); level < featurelevel.PowerSince || level >= featurelevel.Digests ||
		!e.Begins(old, now) {
		return time.Time{}
	}
	if old != nil {
		was := *old
		was.PowerSince = time.Time{}
		if !e.Begins(&was, now) { // the power is already pending, and an unrelated change does not move its start
			return old.PowerSince
		}
	}
	all, _ := s.cfg.Cluster.Health(ctx)
	return now.Add(s.longestStaleness(all) + powerMargin + powerTime).UTC()
}

// longestStaleness returns the longest max_staleness that any member has reported since this one started.
func (s *Service) longestStaleness(all []peers.MemberHealth) time.Duration {
	for _, h := range all {
		info, err := peers.ParseMemberInfo(h.Info)
		if reported := int64(time.Duration(info.MaxStaleness) * time.Second); err == nil &&
			reported > s.staleness.Load() {
			s.staleness.Store(reported)
		}
	}
	return max(s.cfg.MaxStaleness, time.Duration(s.staleness.Load()))
}

// soonTime is how long a call waits for reachable members to apply an entry with new power.
const soonTime = 3 * time.Second

// beginSoon starts a new entry's power before the call returns, unless a member is missing.
func (s *Service) beginSoon(ctx context.Context, kept identity.Entry) identity.Entry {
	if now, err := s.cfg.Clock.EntryTime(ctx, &kept); err != nil || !kept.PowerSince.After(now) {
		return kept
	}
	ctx, stop := context.WithTimeout(ctx, soonTime)
	defer stop()
	for {
		all, err := s.cfg.Cluster.Health(ctx)
		if err != nil || len(s.cfg.Cluster.Lagging(all, 0)) > 0 {
			return kept
		}
		if len(s.cfg.Cluster.Lagging(all, kept.Revision)) == 0 {
			now, err := s.cfg.Clock.EntryTime(ctx, &kept)
			if err != nil {
				return kept
			}
			next := kept
			next.PowerSince = time.Time{}
			if begun, err := s.cfg.State.UpdateEntry(ctx, now, next, kept.Revision); err == nil {
				return begun
			}
			return kept // the leader goes on trying
		}
		if !retry.Sleep(ctx, 20*time.Millisecond) {
			return kept
		}
	}
}

// BeginPowers calls BeginDuePowers and logs its error.
//
// Deprecated: Use BeginDuePowers.
func (s *Service) BeginPowers(ctx context.Context) {
	if err := s.BeginDuePowers(ctx); err != nil && ctx.Err() == nil {
		s.cfg.Log.Warn("cannot activate an entry's admin role or downstream right", "error", err)
	}
}

// BeginDuePowers starts each pending power as soon as that is safe. The leader calls it periodically. It does nothing
// while the clock is in doubt, because a clock that is behind would date the power before the entry. Each power then
// begins at its scheduled time.
func (s *Service) BeginDuePowers(ctx context.Context) error {
	if s.cfg.State.Level() < featurelevel.PowerSince || len(s.cfg.State.PendingPowers(s.cfg.Now())) == 0 {
		return nil
	}
	now, err := s.cfg.Clock.TimeToAdd(ctx)
	if err != nil {
		return nil
	}
	var errs []error
	all, err := s.cfg.Cluster.Health(ctx) // only once: asking a member that is down takes long
	for _, e := range s.cfg.State.PendingPowers(now) {
		if e.Expired(now) ||
			e.PowerSince.Sub(now) > powerTime && (err != nil || len(s.cfg.Cluster.Lagging(all, e.Revision)) > 0) {
			continue
		}
		next := *e
		next.PowerSince = time.Time{}
		if _, err := s.cfg.State.UpdateEntry(ctx, now, next, e.Revision); err == nil {
			s.cfg.Log.Info("entry's admin or downstream privileges activated",
				"entry", e.ID, "spiffe_id", e.SPIFFEID)
		} else {
			errs = append(errs, fmt.Errorf("entry %s: %w", e.ID, err))
		}
	}
	return errors.Join(errs...)
}
