package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// This file is from when on an entry gives its power. A member that is cut off has not heard of a new one: for up to max_staleness it
// gives the ID to whoever had it before, by an older entry, as it must, for it is a workload's ID to it. So what is issued while any
// member is away gives no power: the entry's begins once all have heard of it, or when the one that is away has stopped issuing. Then
// the entry gets a new revision, by which agents have their SVIDs issued anew.

const (
	// contactTime is how long a member may have heard no leader and still count as one that hears of what is decided.
	contactTime = 5 * time.Second
	// powerMargin is added to how long a member that is cut off issues: it may have heard the leader a moment after it was asked.
	powerMargin = 15 * time.Second
	// powerTime is how long after that the leader has to have the power begin, whoever is away. If there is none in all that time, it begins
	// by itself, and agents fetch the SVID anew only when it is due.
	powerTime = 2 * time.Minute
)

// entryTime is the time at which an entry is written. One that gives power goes by the majority's clock: by a clock
// that is behind, SVIDs that other members issued earlier would gain the power. Without a majority that agrees on the
// time, such an entry is not written.
func (s *Server) entryTime(ctx context.Context, e *identity.Entry) (time.Time, error) {
	if s.cfg.State.Level() < levelSince || !e.Powerful() {
		return s.cfg.Now(), nil
	}
	if last := s.clock.last(); last.err != nil && !last.differs {
		s.clock.note(asked{}) // members that were silent a moment ago may answer now
	}
	now, err := s.knownTime(ctx)
	if o, ok := errors.AsType[*outvoted](err); ok {
		return now.Add(o.ahead), nil
	}
	if err != nil && !s.byItself(err) {
		return time.Time{}, fmt.Errorf("dating the power that the entry gives: %w", err)
	}
	return now, nil
}

// powerFrom is what a change that begins an entry's power is to say of when; zero: at once, for it is not new. All members may be in contact and one
// still not have heard of the entry, so this is never "now": see beginSoon. old is what the entry takes the place of, or nil.
func (s *Server) powerFrom(ctx context.Context, now time.Time, old, e *identity.Entry) time.Time {
	if s.cfg.State.Level() < levelSince || !e.Begins(old, now) {
		return time.Time{}
	}
	if old != nil {
		was := *old
		was.PowerSince = time.Time{}
		if !e.Begins(&was, now) { // it waits already: a change of something else makes it neither longer nor shorter
			return old.PowerSince
		}
	}
	all, _ := s.cfg.Cluster.Health(ctx)
	return now.Add(s.longestStaleness(all) + powerMargin + powerTime).UTC()
}

// longestStaleness is how long a member may issue that is cut off: the longest that any has told since this one started.
func (s *Server) longestStaleness(all []MemberHealth) time.Duration {
	for _, h := range all {
		info, err := ParseMemberInfo(h.Info)
		if told := int64(time.Duration(info.MaxStaleness) * time.Second); err == nil && told > s.staleness.Load() {
			s.staleness.Store(told)
		}
	}
	return max(s.cfg.MaxStaleness, time.Duration(s.staleness.Load()))
}

// soonTime is how long a call that begins a power waits for members that are there to have heard of it.
const soonTime = 3 * time.Second

// beginSoon has the power of an entry just written begin before the operator has his answer, unless a member is away.
func (s *Server) beginSoon(ctx context.Context, kept identity.Entry) identity.Entry {
	if now, err := s.entryTime(ctx, &kept); err != nil || !kept.PowerSince.After(now) {
		return kept
	}
	ctx, stop := context.WithTimeout(ctx, soonTime)
	defer stop()
	for {
		all, err := s.cfg.Cluster.Health(ctx)
		if err != nil || len(s.lag(all, 0)) > 0 {
			return kept
		}
		if len(s.lag(all, kept.Revision)) == 0 {
			now, err := s.entryTime(ctx, &kept)
			if err != nil {
				return kept
			}
			next := kept
			next.PowerSince = time.Time{}
			if begun, err := s.cfg.Writes.UpdateEntry(ctx, now, next, kept.Revision); err == nil {
				return begun
			}
			return kept // the leader goes on trying
		}
		if !sleep(ctx, 20*time.Millisecond) {
			return kept
		}
	}
}

// lag are the members that are not in contact with the leader, or have not got as far as revision.
func (s *Server) lag(all []MemberHealth, revision uint64) (ids []string) {
	for _, m := range s.cfg.Cluster.Members() {
		if !slices.ContainsFunc(all, func(h MemberHealth) bool {
			return h.ID == m.ID && h.Reachable && h.LastContact < contactTime && h.Applied >= revision
		}) {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// beginPowers has what waits for a member begin as soon as it may. The leader calls it again and again. By a clock that is behind, a power would
// begin before the entry was made: then each begins by itself when its time has come.
func (s *Server) beginPowers(ctx context.Context) {
	if s.cfg.State.Level() < levelSince || len(s.cfg.State.PendingPowers(s.cfg.Now())) == 0 {
		return
	}
	now, err := s.timeToAdd(ctx)
	if err != nil {
		return
	}
	all, err := s.cfg.Cluster.Health(ctx) // once: one that is off takes long to ask
	for _, e := range s.cfg.State.PendingPowers(now) {
		if e.Expired(now) || e.PowerSince.Sub(now) > powerTime && (err != nil || len(s.lag(all, e.Revision)) > 0) {
			continue
		}
		next := *e
		next.PowerSince = time.Time{}
		if _, err := s.cfg.Writes.UpdateEntry(ctx, now, next, e.Revision); err == nil {
			s.cfg.Log.Info("an entry's power begins: no member can give its ID to others any longer", "entry", e.ID, "spiffe_id", e.SPIFFEID)
		} else if ctx.Err() == nil {
			s.cfg.Log.Warn("cannot have an entry's power begin: trying again", "entry", e.ID, "error", err)
		}
	}
}

func (s *Server) pendingOf(id spiffeid.ID) []*identity.Entry {
	return slices.DeleteFunc(s.cfg.State.PendingPowers(s.cfg.Now()), func(e *identity.Entry) bool { return e.SPIFFEID != id.String() })
}

// pending says of an entry why it gives no power yet.
func pending(e *identity.Entry) string {
	return "gives no power yet: a member is away, and may give " + e.SPIFFEID + " to who had it before. It begins when all members have heard of it, at the latest at " + e.PowerSince.UTC().Format(time.RFC3339) + ". countersign check names that member; if it is gone for good, countersign cluster remove"
}
