package server

import (
	"context"
	"sync"
	"time"

	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/server/internal/providers"
	"countersign.io/countersign/server/peers"
)

const maintainInterval = 2 * time.Second

// RunLeader runs the leader's loops until ctx ends. Call it while this member leads. A brief overlap of two leaders
// does no harm.
func (s *Server) RunLeader(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { s.maintain(ctx) })
	wg.Go(func() { s.membership.LeadSeal(ctx) })
	wg.Go(func() { s.partners.RunLeader(ctx) })
	wg.Go(func() { s.migration.RunLeader(ctx) })
	wg.Go(func() { s.sites.RunLeader(ctx) })
	wg.Go(func() { s.home.RunLeader(ctx) })
	if s.joined != nil {
		wg.Go(func() { s.joined.RunLeader(ctx) })
	}
	wg.Go(func() { _ = s.authority.RunUpstream(ctx) }) // it has no errors of its own
	wg.Go(func() { s.authority.LeadRotations(ctx) })
	wg.Go(func() { s.census.RunLeader(ctx) })
	wg.Go(func() { s.clock.RunLeader(ctx) })
	wg.Go(func() { s.databases.RunLeader(ctx) })
	backoff := retry.Backoff{Min: peers.RetryFirst, Max: peers.RetryMost}
	for {
		err := s.authority.EnsureAuthorities(ctx)
		if err == nil {
			break
		}
		if ctx.Err() != nil {
			return nil
		}
		s.cfg.Log.Warn("cannot make the trust domain's authorities: trying again", "error", err)
		if !backoff.Wait(ctx) {
			return nil
		}
	}
	for logged := ""; ; {
		err := s.clock.Sweep(ctx)
		switch {
		case err == nil:
			logged = ""
		case err.Error() != logged && ctx.Err() == nil:
			logged = err.Error()
			s.cfg.Log.Warn("cannot remove expired records: trying again", "error", err)
		}
		if !retry.Sleep(ctx, peers.IdleInterval) {
			return nil
		}
	}
}

// maintain runs the leader's short periodic tasks.
func (s *Server) maintain(ctx context.Context) {
	cleaner := providers.Cleaner{RPC: s.rpc, Providers: s.cfg.Providers.Store, State: s.cfg.State}
	for n := 0; ; n++ {
		s.membership.RegisterMembers(ctx)
		s.authority.EndKeysBelow(ctx)
		s.operator.BeginPowers(ctx)
		if err := s.membership.RaiseLevel(ctx); err != nil && ctx.Err() == nil {
			s.cfg.Log.Warn("cannot raise the cluster's level: trying again", "error", err)
		}
		if err := cleaner.Clean(ctx); err != nil && ctx.Err() == nil {
			s.cfg.Log.Warn("cannot remove a private key from a stored registration: trying again", "error", err)
		}
		if n%5 == 0 { // asking a member that is down takes long
			if err := s.membership.RecordMemberKeys(ctx); err != nil && ctx.Err() == nil {
				s.cfg.Log.Warn("cannot record the members' lasting keys: trying again", "error", err)
			}
		}
		if !retry.Sleep(ctx, maintainInterval) {
			return
		}
	}
}
