package server

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// TestEveryRPCByEveryRole pins the methods of the role. This test is about the messages that need more.
func TestOnCallShutsOutAndLetsNobodyIn(t *testing.T) {
	w, ctx := newWorld(t).start(t), servertest.Context(t)
	stolen, _ := w.agent(t, "stolen", "")
	broken, _ := w.agent(t, "broken", "")
	conn, operator := w.asConn(t, identity.AdminOnCall), w.asConn(t, identity.AdminOperator)
	onCall := adminv1.NewAdminClient(conn)
	_, err := onCall.EvictAgent(ctx, &adminv1.NameRequest{Name: broken.ID})
	w.state.Must(err)
	_, err = onCall.BanAgent(ctx, &adminv1.NameRequest{Name: stolen.ID})
	w.state.Must(err)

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
	if a, ok := w.state.Agent(stolen.ID); !ok || !a.Banned {
		t.Errorf("the ban has ended: %+v", a)
	}
	_, err = adminv1.NewAdminClient(operator).EvictAgent(ctx, unban)
	w.state.Must(err)

	// Its ID is an admin's like any other, so an operator cannot act in its name.
	_, err = adminv1.NewMintClient(operator).MintJWT(ctx,
		&adminv1.MintJWTRequest{SpiffeId: "spiffe://example.org/ops/on-call", Audience: []string{"a"}})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("minting its ID: %v", err)
	}
}
