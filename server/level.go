package server

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/store/featurelevel"
)

// A member's state is below featurelevel.Oldest at the beginning of a new log, after the restore of an old backup, and
// if an earlier release has held the level. The services know none of the weaker rules of those levels. So until the
// level has risen, the member issues nothing, changes nothing for an admin, and does none of the leader's work.

const (
	// leaderPoll is how soon a member tries again to raise the level when it has found no leader.
	leaderPoll = 20 * time.Millisecond
	// levelPoll is how soon it tries again when other members were in the way.
	levelPoll = 500 * time.Millisecond
	// levelWait is how long a change waits for the level. Asking a member that is down takes less.
	levelWait = 5 * time.Second
)

// reachOldestLevel runs on every member, because the leader may run the previous release, whose oldest level is
// lower. Two members may raise the level at once, which does no harm.
func (s *Server) reachOldestLevel(ctx context.Context) {
	task.Task{
		Name: "reach the oldest supported feature level",
		Log:  s.cfg.Log, Message: "cannot raise the cluster's feature level; retrying",
		Backoff: retry.Backoff{Min: levelPoll, Max: maintainInterval},
	}.Repeat(ctx, func(ctx context.Context) (time.Duration, error) {
		if s.checkLevel() != nil && s.cfg.Cluster.ReadBarrier(ctx) != nil { // Ready reports the lack of a leader
			return leaderPoll, nil
		}
		if s.checkLevel() != nil { // otherwise it was only this member's state that was behind
			if err := s.membership.RaiseLevel(ctx); err != nil || s.checkLevel() != nil {
				return levelPoll, err
			}
		}
		close(s.levelReached)
		return 0, task.ErrFinished
	})
}

// AwaitLevel waits until Run has seen the cluster at featurelevel.Oldest or above. It returns false if ctx ends first.
func (s *Server) AwaitLevel(ctx context.Context) bool {
	select {
	case <-s.levelReached:
		return true
	case <-ctx.Done():
		return false
	}
}

// checkLevel returns an error while this member's state is below featurelevel.Oldest.
func (s *Server) checkLevel() error {
	level := s.cfg.State.Level()
	if level >= featurelevel.Oldest {
		return nil
	}
	return fmt.Errorf("%w: the cluster is at feature level %d, but this release needs level %d. The level rises by "+
		"itself unless a running member is too old for it, so upgrade or stop such members. To see their versions, "+
		"run: `countersign cluster status`", identity.ErrUnavailable, level, featurelevel.Oldest)
}

// admitChange is rpc.Config.AdmitChange. It waits, because the level usually rises a moment after an election.
func (s *Server) admitChange(ctx context.Context) error {
	if s.checkLevel() == nil {
		return nil
	}
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, levelWait)
	defer cancel()
	s.AwaitLevel(ctx)
	return s.checkLevel()
}
