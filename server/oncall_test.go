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

func TestPreviewOfEntriesThatNeedLevel4(t *testing.T) {
	w := newWorld(t, atLevel(3)).start(t)
	preview := adminv1.NewPreviewClient(w.asConn(t, identity.AdminSecurity))
	const id = "spiffe://example.org/a"
	entries := []*adminv1.Entry{
		{SpiffeId: id, Selectors: []string{"agent:label:role:web", "unix:uid:7"}},
		{SpiffeId: id, Selectors: []string{"idp:name:ci", "idp:claim:repository:acme/shop"}},
		{
			SpiffeId: id, Selectors: []string{"k8s:cluster:" + cluster, "k8s:ns:ops", "k8s:sa:a"},
			AdminRole: string(identity.AdminReader), ManagedBy: "git",
		},
	}
	for _, e := range entries {
		_, err := preview.CreateEntry(t.Context(), e)
		servertest.WantCode(t, err, codes.FailedPrecondition, "needs feature level")
	}
	w.state.ForceLevel(4)
	for _, e := range entries {
		w.state.Must(servertest.ErrOf(preview.CreateEntry(t.Context(), e)))
	}
}

// An older member would take the entry for an ordinary one, and let operators mint its ID.
func TestOnCallNeedsLevel4(t *testing.T) {
	w := newWorld(t, atLevel(3)).start(t)
	ctx, conn := servertest.Context(t), w.asConn(t, identity.AdminSecurity)
	old := w.adminEntry(t, "/pager", identity.AdminReader)
	old.AdminRole = string(identity.AdminOnCall)
	fresh := &adminv1.Entry{SpiffeId: old.SpiffeId + "2", Selectors: old.Selectors, AdminRole: old.AdminRole}
	_, create := adminv1.NewAdminClient(conn).CreateEntry(ctx, fresh)
	_, update := adminv1.NewAdminClient(conn).UpdateEntry(ctx, old)
	_, dry := adminv1.NewPreviewClient(conn).CreateEntry(ctx, fresh)
	for _, err := range []error{create, update, dry} {
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "on-call needs feature") {
			t.Errorf("got %v", err)
		}
	}
}
