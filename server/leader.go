package server

import (
	"context"
	"sync"
	"time"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/identities/providers"
)

const (
	maintainInterval = 2 * time.Second
	// memberKeysInterval is longer, because asking a member that is down takes long.
	memberKeysInterval = 5 * maintainInterval
)

// RunLeader runs the leader's tasks until ctx ends. Call it after AwaitLevel, while this member leads. A brief overlap
// of two leaders does no harm.
func (s *Server) RunLeader(ctx context.Context) error {
	cleaner := providers.Cleaner{RPC: s.rpc, Providers: s.cfg.State, State: s.cfg.State}
	var wg sync.WaitGroup
	for _, run := range []func(context.Context){
		s.makeAuthorities,
		s.recordMemberKeys,
		s.every(maintainInterval, s.membership.UpdateMemberList,
			"update the member list", "cannot update the member list"),
		s.every(maintainInterval, s.membership.RaiseLevel,
			"raise the feature level", "cannot raise the cluster's feature level"),
		s.every(maintainInterval, s.authority.ShortenKeysBelow,
			"expire the JWT keys of former downstream clusters", "cannot expire the JWT keys of a downstream cluster"),
		s.every(maintainInterval, cleaner.Clean,
			"remove private keys from registrations", "cannot remove a private key from a stored registration"),
		s.every(peers.IdleInterval, s.clock.Sweep,
			"remove expired records", "cannot remove expired records"),
		s.membership.LeadSeal,
		s.authority.LeadRotations,
		func(ctx context.Context) { _ = s.authority.RunUpstream(ctx) }, // it has no errors of its own
		s.partners.RunLeader,
		s.migration.RunLeader,
		s.sites.RunLeader,
		s.home.RunLeader,
		s.kubeJoin.RunLeader,
		s.census.RunLeader,
		s.clock.RunLeader,
		s.databases.RunLeader,
	} {
		wg.Go(func() { run(ctx) })
	}
	wg.Wait()
	return nil
}

// every returns a task that repeats step at the same interval, whether or not it fails.
func (s *Server) every(interval time.Duration, step func(context.Context) error,
	name, failure string) func(context.Context) {
	return func(ctx context.Context) {
		task.Task{
			Name: name, Log: s.cfg.Log, Message: failure + "; retrying",
			Backoff: retry.Backoff{Min: interval, Max: interval},
		}.Every(ctx, interval, step)
	}
}

func (s *Server) makeAuthorities(ctx context.Context) {
	task.Task{
		Name: "create the first authorities",
		// The task fails only while an active authority is missing.
		ReportedBy: "authorities",
		Log:        s.cfg.Log, Message: "cannot create the trust domain's authorities; retrying",
		Backoff: retry.Backoff{Min: peers.RetryFirst, Max: peers.RetryMost},
	}.Retry(ctx, s.authority.EnsureAuthorities)
}

func (s *Server) recordMemberKeys(ctx context.Context) {
	task.Task{
		Name: "record the members' persistent keys",
		Log:  s.cfg.Log, Message: "cannot record the members' persistent keys; retrying",
		Backoff: retry.Backoff{Min: memberKeysInterval, Max: memberKeysInterval},
		// A new cluster gets its first member and its level from other tasks, and should not wait for the interval.
		Wake: s.membersOrLevel,
	}.Every(ctx, memberKeysInterval, s.membership.RecordMemberKeys)
}
