package server_test

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/seal"
	"countersign.io/countersign/store/storetest"
)

// These tests cover the links in wire.go that the services' own tests replace with stubs.

func TestWiredPublishAhead(t *testing.T) {
	w := world.New(t, func(c *server.Config) {
		c.Authority.Rotating = authority.Rotating{Enabled: true, Manual: true}
		c.Authority.PublishAhead = func(kind identity.AuthorityKind) time.Duration {
			if kind == identity.AuthorityJWT {
				return time.Hour
			}
			return 0
		}
	}).Start(t)
	for kind, waits := range map[string]bool{"jwt": true, "x509": false} {
		req := &adminv1.AuthorityRequest{Kind: kind}
		w.State.Must(servertest.ErrOf(w.Services.Authority.PrepareAuthority(t.Context(), req)))
		_, err := w.Services.Authority.ActivateAuthority(t.Context(), req)
		if got := err != nil && strings.Contains(err.Error(), "publishing"); got != waits {
			t.Errorf("%s: waits for readers: %t, want %t: %v", kind, got, waits, err)
		}
	}
}

// firstKeyRefused fails to store a prepared authority that the first data key seals.
type firstKeyRefused struct {
	world.WatchedState
	refused, passed atomic.Bool
}

func (s *firstKeyRefused) PrepareAuthority(
	ctx context.Context, now time.Time, a identity.Authority,
) (identity.Authority, error) {
	if term, _ := seal.TermOf(a.SealedKey); term == 1 {
		s.refused.Store(true)
		return identity.Authority{}, identity.ErrUnavailable
	}
	s.passed.Store(true)
	return s.State.PrepareAuthority(ctx, now, a)
}

func TestWiredSealedBefore(t *testing.T) {
	state := &firstKeyRefused{}
	w, u := world.NewUpperWorld(t, world.Sealed(t, new(*storetest.State)), func(c *server.Config) {
		state.WatchedState, c.State = c.State.(world.WatchedState), state
	})
	w.Start(t)
	servertest.Eventually(t, "the first data key is active", func() bool { // a rotation is refused until then
		terms := w.State.SealTerms()
		return len(terms) == 1 && terms[0].State == identity.SealActive
	})
	pass(w, 6*24*time.Hour) // past half of the authority's life
	servertest.Eventually(t, "storing the renewed authority fails", state.refused.Load)
	rotation, err := w.Admin(t).RotateSeal(servertest.Context(t), &adminv1.Empty{})
	w.State.Must(err)
	w.State.Must(servertest.ErrOf(rotation.Recv())) // a stream reports its refusal only here
	servertest.Eventually(t, "the leader makes another under the new data key", func() bool {
		u.Poke() // news from the upstream ends the leader's backoff
		return state.passed.Load()
	})
}

// rotationReads counts the reads of the rotations.
type rotationReads struct {
	world.WatchedState
	n atomic.Int64
}

func (s *rotationReads) Rotations() []identity.Rotation {
	s.n.Add(1)
	return s.State.Rotations()
}

// Only the two loops run, so that no change of the state can wake the rotations.
func TestWiredClockJump(t *testing.T) {
	const perRound = 3 // one read for each kind, and one for the bans of roots
	state := &rotationReads{}
	var uptime atomic.Int64
	w := world.New(t, func(c *server.Config) {
		state.WatchedState, c.State = c.State.(world.WatchedState), state
		c.Authority.Rotating.Enabled = true
		c.Clock.Uptime = func() time.Duration { return time.Duration(uptime.Load()) }
	})
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() { w.Services.Authority.LeadRotations(t.Context()) })
	servertest.Eventually(t, "the leader checks both kinds", func() bool { return state.n.Load() == perRound })
	uptime.Add(int64(time.Minute)) // a start counts as a jump too
	w.Ahead.Add(int64(24 * time.Hour))
	wg.Go(func() { w.Services.Clock.Run(t.Context()) })
	servertest.Eventually(t, "the leader checks them again", func() bool { return state.n.Load() == 2*perRound })
}
