package server

import (
	"context"
	"sync"
	"time"

	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/server/internal/providers"
	"countersign.io/countersign/server/peers"
)

const (
	maintainInterval = 2 * time.Second
	// memberKeysInterval is longer, because asking a member that is down takes long.
	memberKeysInterval = 5 * maintainInterval
)

// RunLeader runs the leader's tasks until ctx ends. Call it while this member leads. A brief overlap of two leaders
// does no harm.
func (s *Server) RunLeader(ctx context.Context) error {
	var wg sync.WaitGroup
	for _, run := range []func(context.Context){
		s.makeAuthorities,
		s.raiseLevel,
		s.recordMemberKeys,
		s.cleanRegistrations,
		s.removeExpired,
		periodically(s.membership.RegisterMembers),
		periodically(s.authority.EndKeysBelow),
		periodically(s.operator.BeginPowers),
		s.membership.LeadSeal,
		s.authority.LeadRotations,
		func(ctx context.Context) { _ = s.authority.RunUpstream(ctx) }, // it has no errors of its own
		s.partners.RunLeader,
		s.migration.RunLeader,
		s.sites.RunLeader,
		s.home.RunLeader,
		s.joined.RunLeader,
		s.census.RunLeader,
		s.clock.RunLeader,
		s.databases.RunLeader,
	} {
		wg.Go(func() { run(ctx) })
	}
	wg.Wait()
	return nil
}

// periodically repeats a step that returns no error, because it retries its own failures as a task.
func periodically(step func(context.Context)) func(context.Context) {
	return func(ctx context.Context) {
		step(ctx)
		for retry.Sleep(ctx, maintainInterval) {
			step(ctx)
		}
	}
}

func (s *Server) makeAuthorities(ctx context.Context) {
	task.Task{
		Name: "create the first authorities",
		// The task fails only while an active authority is missing.
		ReportedBy: "authorities",
		Log:        s.cfg.Log, Message: "cannot make the trust domain's authorities: trying again",
		Backoff: retry.Backoff{Min: peers.RetryFirst, Max: peers.RetryMost},
	}.Retry(ctx, s.authority.EnsureAuthorities)
}

func (s *Server) raiseLevel(ctx context.Context) {
	task.Task{
		Name: "raise the feature level",
		Log:  s.cfg.Log, Message: "cannot raise the cluster's level: trying again",
		Backoff: retry.Backoff{Min: maintainInterval, Max: maintainInterval},
	}.Every(ctx, maintainInterval, s.membership.RaiseLevel)
}

func (s *Server) recordMemberKeys(ctx context.Context) {
	task.Task{
		Name: "record the members' persistent keys",
		Log:  s.cfg.Log, Message: "cannot record the members' lasting keys: trying again",
		Backoff: retry.Backoff{Min: memberKeysInterval, Max: memberKeysInterval},
		// A new cluster gets its first member and its level from other tasks, and should not wait for the interval.
		Wake: s.membersOrLevel,
	}.Every(ctx, memberKeysInterval, s.membership.RecordMemberKeys)
}

func (s *Server) cleanRegistrations(ctx context.Context) {
	cleaner := providers.Cleaner{RPC: s.rpc, Providers: s.cfg.Providers.Store, State: s.cfg.State}
	task.Task{
		Name: "remove private keys from registrations",
		Log:  s.cfg.Log, Message: "cannot remove a private key from a stored registration: trying again",
		Backoff: retry.Backoff{Min: maintainInterval, Max: maintainInterval},
	}.Every(ctx, maintainInterval, cleaner.Clean)
}

func (s *Server) removeExpired(ctx context.Context) {
	task.Task{
		Name: "remove expired records",
		Log:  s.cfg.Log, Message: "cannot remove expired records: trying again",
		Backoff: retry.Backoff{Min: peers.IdleInterval, Max: peers.IdleInterval},
	}.Every(ctx, peers.IdleInterval, s.clock.Sweep)
}
