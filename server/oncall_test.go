package server_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// TestEveryRPCByEveryRole pins the methods of the role. This test is about the messages that need more.
func TestOnCallShutsOutAndLetsNobodyIn(t *testing.T) {
	w, ctx := world.New(t).Start(t), servertest.Context(t)
	stolen, _ := w.Agent(t, "stolen", "")
	broken, _ := w.Agent(t, "broken", "")
	conn, operator := w.AsConn(t, identity.AdminOnCall), w.AsConn(t, identity.AdminOperator)
	onCall := adminv1.NewAdminClient(conn)
	_, err := onCall.EvictAgent(ctx, &adminv1.NameRequest{Name: broken.ID})
	w.State.Must(err)
	_, err = onCall.BanAgent(ctx, &adminv1.NameRequest{Name: stolen.ID})
	w.State.Must(err)

	unban := &adminv1.NameRequest{Name: stolen.ID, Banned: true}
	_, real := onCall.EvictAgent(ctx, unban)
	_, dry := adminv1.NewPreviewClient(conn).EvictAgent(ctx, unban)
	_, token := onCall.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent})
	for _, err := range []error{real, dry, token} {
		if status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "needs the role operator") {
			t.Errorf("got %v", err)
		}
	}
	if _, err := onCall.EvictAgent(ctx, &adminv1.NameRequest{Name: stolen.ID}); err == nil {
		t.Error("a banned agent was evicted")
	}
	if a, ok := w.State.Agent(stolen.ID); !ok || !a.Banned {
		t.Errorf("the ban has ended: %+v", a)
	}
	_, err = adminv1.NewAdminClient(operator).EvictAgent(ctx, unban)
	w.State.Must(err)

	// Its ID is an admin's like any other, so an operator cannot act in its name.
	_, err = adminv1.NewMintClient(operator).MintJWT(ctx,
		&adminv1.MintJWTRequest{SpiffeId: "spiffe://example.org/ops/on-call", Audience: []string{"a"}})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("minting its ID: %v", err)
	}
}
