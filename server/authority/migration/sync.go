package migration

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/server/calls/peers"
)

// SPIRE's API has no watch, so the leader polls, as SPIRE's own agents do.
const (
	bundlePoll  = 5 * time.Second // their default sync_interval
	syncingPoll = time.Second     // while a key of ours is on its way
	usagePoll   = time.Minute     // listing all agents and entries costs more
	// startGrace is how long the leader does not use its own SVID after a start, which is still appending our root.
	startGrace = 5 * time.Second
)

// checkName is the check that runs Examine, which fails when checkLink does.
const checkName = "migration"

// leader is what the leader's loop remembers. A new leader starts without it, and only waits longer.
type leader struct {
	*Service
	served   map[string]time.Time // since when SPIRE has served each key without a failed poll, by digest
	listedAt time.Time            // when step 5 ran last
	listErr  error                // and why it failed
}

// RunLeader keeps both bundles up to date until ctx ends. Each round starts from the stored record and SPIRE's bundle,
// so the leader may fail after any step.
func (s *Service) RunLeader(ctx context.Context) {
	defer s.setTrouble(nil) // a former leader must not report an old status
	l := &leader{Service: s}
	task.Task{
		Name: "exchange keys with SPIRE",
		Log:  s.cfg.Log, Message: "cannot exchange keys with SPIRE: its last keys stay trusted; trying again",
		Wake: s.wake,
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		wait, err := l.round(ctx)
		s.setTrouble(err)
		return wait, task.RetryAfter(wait, s.markReported(ctx, err))
	})
}

// markReported marks a round's error if Examine reports a broken link. A link that works leaves it to the task.
func (s *Service) markReported(ctx context.Context, err error) error {
	if m := s.cfg.Store.Migration(); err != nil && m.Active() {
		if _, _, broken := s.checkLink(ctx, m); broken != nil {
			return task.Reported(checkName, err)
		}
	}
	return err
}

// round polls once, and returns the delay until the next time.
func (l *leader) round(ctx context.Context) (time.Duration, error) {
	old, served := l.cfg.Store.Migration(), l.served
	l.served = map[string]time.Time{}
	if !old.Active() {
		l.listedAt = time.Time{}
		return peers.IdleInterval, nil
	}
	// 1. Read SPIRE's bundle. That needs no SVID, so its rotations are followed even if it refuses ours.
	theirs, err := l.readBundle(ctx, old)
	if err != nil {
		return bundlePoll, err
	}
	m, missing, err := l.merge(old, theirs)
	if err != nil {
		return bundlePoll, err
	}
	// 2. Mark our keys that SPIRE has served for long enough. Time during which it was down does not count.
	wait := bundlePoll
	for _, k := range l.toGive() {
		i := m.GivenIndex(k.der)
		if i < 0 || m.Given[i].Synced || !theirs.has(k) {
			continue
		}
		since, ok := served[k.Digest]
		if !ok {
			since = time.Now()
		}
		l.served[k.Digest], m.Given[i].Synced, wait = since, time.Since(since) >= m.SyncTime, syncingPoll
	}
	// 3. Store the record. The next round continues from there.
	if !sameRecord(old, m) {
		if err := l.put(ctx, m); err != nil {
			return bundlePoll, err
		}
		return 0, nil
	}
	if l.cfg.Now().Sub(m.StartedAt).Abs() < startGrace {
		return syncingPoll, nil
	}
	// 4. Append the keys that SPIRE lacks. They are all on record.
	if len(missing) > 0 {
		if err := l.asAdmin(ctx, m, func(c *spire) error { return c.give(ctx, missing) }); err != nil {
			return bundlePoll, err
		}
		return syncingPoll, nil
	}
	// 5. Note SPIRE's admins, and whether it is still in use.
	if time.Since(l.listedAt) < usagePoll {
		return wait, l.listErr
	}
	m, _, l.listErr = l.readUsage(ctx, m)
	if l.listErr == nil && !sameRecord(old, m) {
		if err := l.put(ctx, m); err != nil {
			return wait, err
		}
	}
	l.listedAt = time.Now()
	return wait, l.listErr
}

// sameRecord compares two records as they would be stored.
func sameRecord(a, b *identity.Migration) bool {
	x, errA := json.Marshal(a)
	y, errB := json.Marshal(b)
	return errA == nil && errB == nil && bytes.Equal(x, y)
}

func (s *Service) readBundle(ctx context.Context, m *identity.Migration) (*published, error) {
	c, err := s.dial(m, nil)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	return c.bundle(ctx)
}

// readUsage asks SPIRE what still depends on it, and returns the record with the answer.
func (s *Service) readUsage(ctx context.Context, m *identity.Migration) (*identity.Migration, *usage, error) {
	now, err := s.cfg.KnownTime(ctx) // a clock that is ahead would take agents for expired
	if err != nil {
		return nil, nil, err
	}
	var u *usage
	if err := s.asAdmin(ctx, m, func(c *spire) (err error) { u, err = c.usage(ctx, now); return err }); err != nil {
		return nil, nil, err
	}
	return withUsage(m, u, s.cfg.Now()), u, nil // an agent may have been evicted while the list was read
}

// asAdmin calls SPIRE with this member's own SVID.
func (s *Service) asAdmin(ctx context.Context, m *identity.Migration, call func(*spire) error) error {
	svid, err := s.credential(ctx, m)
	if err != nil {
		return err
	}
	c, err := s.dial(m, svid)
	if err != nil {
		return err
	}
	defer c.Close()
	if err = call(c); errors.Is(err, errCall) && lacks(m, s.active(identity.AuthorityX509)) {
		return fmt.Errorf("%w. SPIRE may not have this cluster's root certificate in its bundle. Repeat "+
			"\"countersign migrate spire start\" to add it", err)
	}
	return err
}

// active returns the authority of a kind that signs, or an empty one.
func (s *Service) active(kind identity.AuthorityKind) *identity.Authority {
	for _, a := range s.cfg.Store.Authorities() {
		if a.Kind == kind && a.State == identity.AuthorityActive {
			return &a
		}
	}
	return &identity.Authority{}
}

// setTrouble records the outcome of a round.
func (s *Service) setTrouble(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.trouble = ""; err != nil {
		s.trouble = reason(err)
	}
}

// Troubles returns why the leader cannot exchange keys with SPIRE, if this member leads.
func (s *Service) Troubles() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.trouble == "" {
		return nil
	}
	return []string{"the migration cannot exchange keys with SPIRE: " + s.trouble}
}
