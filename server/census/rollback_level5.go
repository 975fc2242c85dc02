package census

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/finding"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/server/checkup"
)

// This file serves clusters below level 6. From then on package losses does its work, by the epochs.
//
// A cluster that was put back to a snapshot of its machines cannot tell so by itself. Its agents can: they have seen a
// revision or a bundle that the cluster has not reached. They would take every member for one that lags, and so would
// proxies and partners. A jump of the bundle's sequence tells them all that a new history has begun, as after a
// recovery. Package clock makes such a jump after every restart of the cluster. An agent's report is still needed to
// warn the admin, to raise the marks of revocations, and while members of an older level run.
//
// This acts on an agent's word. A jump grants nothing, and a lie buys one bounded jump in rollbackPause.

const (
	rollbackPause = 10 * time.Minute
	// rollbackWait leaves an agent's attempt to connect enough time for the answer.
	rollbackWait = 1500 * time.Millisecond
	// rollbackShown is how long check reports it.
	rollbackShown = time.Hour
	// maxLead is how far above this cluster's sequence and the clock's an agent's sequence is believed: an hour.
	maxLead = uint64(time.Hour / time.Microsecond)
)

type rollback struct {
	asking sync.Mutex
	last   atomic.Pointer[rollbackReport]
}

type rollbackReport struct {
	what   string
	uptime time.Duration
}

// FollowRollback takes the newest revision and bundle sequence that an agent has seen. If the whole cluster is behind
// them, it begins a new history. It does nothing in a state that has epochs.
func (s *Service) FollowRollback(ctx context.Context, agent string, revision, sequence uint64) {
	if len(s.cfg.State.History().Epochs) > 0 {
		return
	}
	r := &s.rollback
	behind := func() bool {
		own, lost := s.cfg.State.Bundle().Sequence, s.cfg.State.Revision() < revision
		if identity.Recovered(sequence, own) {
			return lost && s.jumpWasRoutine(sequence)
		}
		return lost || own < sequence
	}
	// Other agents need not wait: they get the new bundle by a push.
	if !behind() || s.cfg.State.Level() < featurelevel.RaiseSequence || !r.asking.TryLock() {
		return
	}
	defer r.asking.Unlock()
	if last := r.last.Load(); last != nil && s.cfg.Clock.Uptime()-last.uptime < rollbackPause {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, rollbackWait)
	defer cancel()
	if s.cfg.Cluster.ReadBarrier(ctx) != nil || !behind() { // it may be only this member that lags
		return
	}
	own := s.cfg.State.Bundle().Sequence
	what := fmt.Sprintf("agent %s has seen revision %d and bundle %d, but the cluster was at revision %d "+
		"and bundle %d",
		agent, revision, sequence, s.cfg.State.Revision(), own)
	now := s.cfg.Now()
	believed := min(sequence, max(own, revocation.SequenceAt(now))+maxLead)
	least := max(own, believed) + identity.RecoveredBy
	if _, err := revocation.BeginHistory(ctx, s.cfg.State, s.cfg.State.Level(), now, least); err != nil {
		if !errors.Is(err, errors.ErrUnsupported) {
			s.cfg.Log.Warn("cannot resynchronize with agents after the cluster was rolled back to an earlier state; "+
				"the agent will retry", "error", err)
		}
		return
	}
	r.last.Store(&rollbackReport{what, s.cfg.Clock.Uptime()})
	s.cfg.Log.Error("the cluster was rolled back to an earlier state, and its agents are switching to that state; "+
		rollbackAdvice,
		"reason", what)
}

// jumpWasRoutine reports whether only restarts have raised the sequence since the given one. Each known loss of history
// leaves a floor of revocations, and a sequence that is at least the floor's time.
func (s *Service) jumpWasRoutine(sequence uint64) bool {
	lost := s.cfg.State.Revocations().LostAt()
	return s.cfg.State.Level() >= featurelevel.Revocations && sequence >= revocation.SequenceAt(lost)
}

const rollbackAdvice = "repeat the changes that were lost, especially bans, deletions and revocations"

func (s *Service) examineRollback(x *checkup.Report) {
	if last := s.rollback.last.Load(); last != nil && s.cfg.Clock.Uptime()-last.uptime < rollbackShown {
		x.Put(finding.Finding{
			Severity: checkup.Warning,
			Subject:  place.Cluster(),
			Problem:  "the cluster was rolled back to an earlier state: " + last.what,
			Remedy: rollbackAdvice + ". If nobody restored a backup or snapshot, ban that agent. " +
				"This finding disappears after an hour",
		})
	}
}
