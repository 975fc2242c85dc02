package identities_test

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
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// countedTokens counts the writes of tokens that are to be spent.
type countedTokens struct {
	world.WatchedState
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
	w := world.New(t, func(cfg *server.Config) {
		c = &countedTokens{WatchedState: cfg.State.(world.WatchedState)}
		cfg.State = c
	}).Start(t)
	secret := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"}).Secret
	w.State.Install(func(s *storetest.Snapshot) { clear(s.JoinTokens) }) // it is forgotten
	_, pub := servertest.NewKey(t)
	_, err := world.Attest(t, w.Dial(t, nil), world.ByJoin(secret, pub))
	servertest.WantCode(t, err, codes.Unauthenticated, "no such join token")
	_, err = memberv1.NewMemberClient(w.Dial(t, nil)).Join(servertest.Context(t),
		&memberv1.JoinRequest{Secret: secret, Id: "m2", Address: "10.0.0.2:8443", Level: store.Level})
	servertest.WantCode(t, err, codes.Unauthenticated, "no such join token")
	if n := c.n.Load(); n != 0 {
		t.Errorf("%d writes", n)
	}
}

// A used token causes neither a write nor an attempt record. The refusal needs no leader, so that the agent can go on
// to show its lasting key.
func TestUsedTokenIsNotWritten(t *testing.T) {
	w := world.New(t).Start(t)
	_, secret, _, _, _ := joined(t, w)
	before, proven := w.State.Log.Proposed("admit_agent"), len(w.Audit.Find(audit.AttestNode, audit.Attempted))
	w.State.Log.Fail(identity.ErrUnavailable)
	_, pub := servertest.NewKey(t)
	_, err := world.Attest(t, w.Dial(t, nil), world.ByJoin(secret, pub))
	servertest.WantCode(t, err, codes.FailedPrecondition, "used")
	if again := len(w.Audit.Find(audit.AttestNode, audit.Attempted)); w.State.Log.Proposed("admit_agent") != before ||
		again != proven {
		t.Errorf("%d writes, and %d records of nodes that had proven themselves",
			w.State.Log.Proposed("admit_agent")-before, again-proven)
	}
}
