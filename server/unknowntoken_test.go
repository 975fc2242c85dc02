package server

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// countedTokens counts the writes of tokens that are to be spent.
type countedTokens struct {
	watchedState
	n atomic.Int64
}

func (c *countedTokens) UseJoinToken(ctx context.Context, now time.Time, hash []byte,
	purpose string) (identity.JoinToken, error) {
	c.n.Add(1)
	return c.State.UseJoinToken(ctx, now, hash, purpose)
}

// A secret that somebody made up costs no write.
func TestUnknownTokensAreNotWritten(t *testing.T) {
	var c *countedTokens
	w := newWorld(t, func(cfg *Config) {
		c = &countedTokens{watchedState: cfg.State.(watchedState)}
		cfg.State = c
	}).start(t)
	secret := w.joinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"}).Secret
	w.state.Install(func(s *storetest.Snapshot) { clear(s.JoinTokens) }) // it is forgotten
	_, pub := servertest.NewKey(t)
	_, err := attest(t, w.dial(t, nil), byJoin(secret, pub))
	servertest.WantCode(t, err, codes.Unauthenticated, "no such join token")
	_, err = memberv1.NewMemberClient(w.dial(t, nil)).Join(servertest.Context(t),
		&memberv1.JoinRequest{Secret: secret, Id: "m2", Address: "10.0.0.2:8443", Level: store.Level})
	servertest.WantCode(t, err, codes.Unauthenticated, "no such join token")
	if n := c.n.Load(); n != 0 {
		t.Errorf("%d writes", n)
	}
}

// A used token causes neither a write nor an attempt record. The refusal needs no leader, so that the agent can go on
// to show its lasting key.
func TestUsedTokenIsNotWritten(t *testing.T) {
	w := newWorld(t).start(t)
	_, secret, _, _, _ := w.joined(t)
	before, proven := w.state.Log.Proposed("admit_agent"), len(w.audit.Find(audit.AttestNode, audit.Attempted))
	w.state.Log.Fail(identity.ErrUnavailable)
	_, pub := servertest.NewKey(t)
	_, err := attest(t, w.dial(t, nil), byJoin(secret, pub))
	servertest.WantCode(t, err, codes.FailedPrecondition, "used")
	if again := len(w.audit.Find(audit.AttestNode, audit.Attempted)); w.state.Log.Proposed("admit_agent") != before ||
		again != proven {
		t.Errorf("%d writes, and %d records of nodes that had proven themselves",
			w.state.Log.Proposed("admit_agent")-before, again-proven)
	}
}
