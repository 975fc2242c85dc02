package admin_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

type tokenRequest = adminv1.CreateTokenRequest

// spend admits the agent of a token, as a member does once it has checked the request.
func spend(t *testing.T, w *world.World, token node.Token) (identity.Agent, error) {
	t.Helper()
	stored, _ := w.State.JoinToken(node.HashSecret(token.Secret))
	a, err := node.JoinAgent(w.TD, stored, time.Now())
	w.State.Must(err)
	return w.State.AdmitAgent(t.Context(), time.Now(), stored.Hash, a)
}

func joinNamed(t *testing.T, w *world.World, name string) identity.Agent {
	t.Helper()
	a, err := spend(t, w, w.JoinToken(t, &tokenRequest{
		Purpose: identity.JoinAgent, Name: name, Labels: map[string]string{"role": "web"},
		KubeCluster: world.Cluster, KubeNode: name,
	}))
	w.State.Must(err)
	return a
}

func TestReplacementCopiesAndEvicts(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	old := joinNamed(t, w, "web-1")

	token := w.JoinToken(t, &tokenRequest{Replace: "web-1"})
	if _, ok := w.State.Agent(old.ID); !ok || token.Replaces != old.ID {
		t.Fatalf("the unused token replaces %q, and the agent exists: %t; want %s and true", token.Replaces, ok, old.ID)
	}
	next, err := spend(t, w, token)
	w.State.Must(err)
	if next.Name != "web-1" || next.KubeNode != "web-1" || !slices.Contains(next.Selectors, "agent:label:role:web") {
		t.Errorf("the new agent is %+v, want the old name, node and label", next)
	}
	if _, ok := w.State.Agent(old.ID); ok {
		t.Error("the old agent is still on record after the token was used")
	}

	relabel := w.JoinToken(t, &tokenRequest{Replace: next.ID, Labels: map[string]string{"team": "shop"}})
	w.State.Must(w.State.EvictAgent(t.Context(), next.ID))
	last, err := spend(t, w, relabel)
	if err != nil || slices.Contains(last.Selectors, "agent:label:role:web") ||
		!slices.Contains(last.Selectors, "agent:label:team:shop") {
		t.Errorf("the relabelled agent is %+v (%v), want only the new label", last, err)
	}
}

func TestReplacementAdmitsNoMachineThatIsShutOut(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	banned, blocked := joinNamed(t, w, "banned"), joinNamed(t, w, "blocked")
	joinNamed(t, w, "twin")
	joinNamed(t, w, "twin")
	beforeBan := w.JoinToken(t, &tokenRequest{Replace: "banned"})
	beforeBlock := w.JoinToken(t, &tokenRequest{Replace: "blocked"})

	w.State.Must(w.State.BanAgent(t.Context(), banned.ID)) // as if the ban had not got to the machine's tokens
	block := revocation.Earlier(spiffeid.RequireFromString(blocked.ID), time.Now(), time.Hour, time.Hour)
	_, err := w.State.Revoke(t.Context(), block)
	w.State.Must(err)

	for name, c := range map[string]struct {
		code codes.Code
		says string
	}{
		"banned":  {codes.FailedPrecondition, "is banned"},
		"blocked": {codes.FailedPrecondition, "blocks it"},
		"twin":    {codes.InvalidArgument, "ambiguous"},
		"nobody":  {codes.NotFound, "no agent has the name"},
	} {
		_, err := w.Admin(t).CreateToken(t.Context(), &tokenRequest{Replace: name})
		servertest.WantCode(t, err, c.code, c.says)
	}

	if _, err := spend(t, w, beforeBan); err == nil || !strings.Contains(err.Error(), "since been banned") {
		t.Errorf("a token from before the ban: %v, want a refusal", err)
	}
	_, public := servertest.NewKey(t)
	_, err = world.Attest(t, w.Dial(t, nil), world.ByJoin(beforeBlock.Secret, public))
	servertest.WantCode(t, err, codes.PermissionDenied, "block")
}

func TestReplacementRemovesOnlyADeadMember(t *testing.T) {
	all := servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
		"m3": func(h *peers.MemberHealth) { h.Reachable, h.Address = false, "ca-3:8443" },
	})
	removed := make(chan string, 10)
	w := world.New(t, func(c *server.Config) {
		c.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) { return all, nil }
		c.Cluster.Members = func() (members []peers.MemberStatus) {
			for _, h := range all {
				members = append(members, h.MemberStatus)
			}
			return members
		}
		c.Cluster.RemoveMember = func(_ context.Context, id string) error {
			removed <- id
			return nil
		}
	}).Start(t)
	w.RegisterCluster(t)
	joinNamed(t, w, "m3")

	_, err := w.Admin(t).CreateToken(t.Context(), &tokenRequest{Replace: "m2"})
	servertest.WantCode(t, err, codes.FailedPrecondition, "still answers")
	_, err = w.Admin(t).CreateToken(t.Context(), &tokenRequest{Replace: "m3"})
	servertest.WantCode(t, err, codes.InvalidArgument, "Add --server or --agent")
	_, err = w.Admin(t).CreateToken(t.Context(), &tokenRequest{Replace: "ca3", Purpose: identity.JoinServer})
	servertest.WantCode(t, err, codes.NotFound, "no answer from m3")
	if len(removed) != 0 {
		t.Fatalf("%s was removed, want nobody so far", <-removed)
	}

	token := w.JoinToken(t, &tokenRequest{Replace: "ca-3"})
	if len(removed) != 1 || <-removed != "m3" {
		t.Error("want m3 removed, once")
	}
	if token.Purpose != identity.JoinServer || slices.Contains(token.Addresses, "ca-3:8443") {
		t.Errorf("got the %v, want a member's token without the dead member's address", token)
	}
}
