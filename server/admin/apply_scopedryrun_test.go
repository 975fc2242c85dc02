package admin_test

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/servertest/world"
)

// teamFile declares a team as the guide does, with its scope, its roles and a record of its own.
func teamFile(team string) string {
	return strings.ReplaceAll(`---
scopes: {name: TEAM, ids: '@/ns/TEAM/*', selectors: k8s:ns:TEAM}
role_bindings: {name: TEAM, provider: company, group: TEAM, role: operator, scope: TEAM}
intentions: {id: TEAM, from: '@/a', to: '@/ns/TEAM/a', action: allow}
`, "TEAM", team)
}

func TestPruneWarnsOfFilesThatDeclareTheirScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.OK(w.ApplyAs(w.Root, teamFile("mail")+teamFile("bank"), world.Pruning()))
	for name, c := range map[string]struct {
		files string
		warns bool
	}{
		"one team":           {teamFile("mail"), true},
		"a new team":         {teamFile("news"), true},
		"all teams":          {teamFile("mail") + teamFile("bank"), false},
		"a team is replaced": {teamFile("mail") + teamFile("news"), false},
	} {
		res, err := w.ApplyingOver(w.Root).Send(c.files, world.Pruning(), true)
		if err != nil || strings.Contains(res.String(), "prune-crosses-scopes") != c.warns {
			t.Errorf("%s: got %v, %v; want the warning: %t", name, res, err, c.warns)
		}
	}
}

// outcomeOfApply returns what a dry run and the real run must agree on.
func outcomeOfApply(res *adminv1.ApplyResponse, err error) string {
	out := fmt.Sprint(status.Code(err), res.GetFaults(), res.GetWarnings(), res.GetUnchanged())
	for _, c := range res.GetChanges() {
		out += fmt.Sprint(" ", c.Change, " ", c.Name, c.Warnings)
	}
	return out
}

func TestDryRunOfApplyAgreesForAllRoles(t *testing.T) {
	const (
		ours   = "- {id: ours, from: '@/a', to: '@/ns/shop/a', action: allow}\n"
		added  = "- {id: added, from: '@/b', to: '@/ns/shop/a', action: allow}\n"
		theirs = "- {id: theirs, from: '@/a', to: '@/ns/payroll/a', action: allow}\n"
	)
	w := world.NewScopeWorld(t)
	combinations := [][]string{nil}
	for _, choices := range [][]string{
		{"reader", "on-call", "operator"}, {"reader@shop", "operator@shop"}, {"reader@payroll", "operator@payroll"},
	} {
		without := combinations
		for _, role := range choices {
			group := strings.ReplaceAll(role, "@", "-")
			w.Bind(group, role)
			for _, groups := range without {
				combinations = append(combinations, append([]string{group}, groups...))
			}
		}
	}
	for _, groups := range combinations[1:] {
		who := w.ApplyingOver(w.DialAdmin(t, w.MustLogIn(world.Claims{"groups": groups})))
		for _, c := range [][2]string{{added, "git"}, {ours + theirs, "git"}, {theirs, "git@payroll"}} {
			w.OK(w.ApplyAs(w.Root, "intentions:\n"+ours+theirs, world.Pruning()))
			file, options := "intentions:\n"+c[0], &world.ApplyOptions{Owner: c[1], Prune: true}
			diffed := outcomeOfApply(who.Send(file, options, true))
			options.AsApply = true
			tried := outcomeOfApply(who.Send(file, options, true))
			res, err := who.Send(file, options, false)
			done := outcomeOfApply(res, err)
			if tried != done || (err == nil && diffed != done) {
				t.Errorf("%v, %q:\ndiff:    %s\ndry run: %s\napply:   %s", groups, c, diffed, tried, done)
			}
		}
	}
}
