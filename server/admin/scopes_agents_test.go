package admin_test

import (
	"fmt"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestTeamSeesOnlyItsOwnAgents(t *testing.T) {
	w, ctx := world.NewScopeWorld(t), t.Context()
	theirs, _ := w.World.Agent(t, "box-1", "")
	ours, _ := w.World.Agent(t, "box-2", "")
	shop := world.TeamScope("shop")
	shop.Selectors = append(shop.Selectors, "or", "agent:id:"+ours.ID)
	w.OK(w.Scopes.UpdateScope(ctx, shop))
	conn := w.AsScoped("operator@shop")
	team := adminv1.NewAdminClient(conn)

	list, err := team.ListAgents(ctx, &adminv1.ListRequest{PageSize: 1})
	if err != nil || len(list.Agents) != 1 || list.Agents[0].Id != ours.ID {
		t.Errorf("the team lists %v (%v), want only %s", list, err, ours.ID)
	}
	w.OK(team.GetAgent(ctx, &adminv1.NameRequest{Name: ours.ID}))
	for _, id := range []string{theirs.ID, ours.ID + "-unknown"} {
		w.WantDenied(servertest.ErrOf(team.GetAgent(ctx, &adminv1.NameRequest{Name: id})), "is unknown, or is outside")
	}
	found, err := adminv1.NewInsightClient(conn).Search(ctx, &adminv1.SearchRequest{Text: "box"})
	if text := fmt.Sprint(found); err != nil || !strings.Contains(text, ours.ID) || strings.Contains(text, theirs.ID) {
		t.Errorf("the team finds %s (%v), want only %s", text, err, ours.ID)
	}

	_, err = team.EvictAgent(ctx, &adminv1.NameRequest{Name: ours.ID})
	w.WantDenied(err, "needs a cluster-wide role")
	if strings.Contains(err.Error(), "needs the role") {
		t.Errorf("an operator is told: %v", err)
	}
	w.WantDenied(servertest.ErrOf(adminv1.NewScopesClient(conn).UpdateScope(ctx, shop)), "needs the role security")
}
