package checks

import (
	"context"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

func TestWhoRunsWhichPart(t *testing.T) {
	finds := func(where string) Func {
		return func(ctx context.Context, x *Report) {
			f := finding.Finding{Severity: Warning, Subject: place.Entry(where).Called(where)}
			if where == "unjudged" {
				x.Put(f)
			} else {
				ShowToScope(ctx, x, f)
			}
		}
	}
	all := List{
		New("a", OfCluster(finds("cluster")), OfMember(finds("member")), OfRecords(finds("record"))),
		New("b", OfRecords(finds("unjudged"))),
		New("c", OfMembersRecords(finds("both"))),
		Adopt(Runnable{Name: "tasks", AtEveryMember: true, Run: finds("task")}),
	}
	want := func(ctx context.Context, l List, want string) {
		t.Helper()
		var got []string
		for _, c := range l.Runnable(nil) {
			var x Report
			c.Run(ctx, &x)
			for _, f := range x.Findings {
				got = append(got, f.Where)
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("found %q, want %s", got, want)
		}
	}
	want(t.Context(), all, "cluster member record unjudged both task")
	want(t.Context(), all.ForOtherMember(), "member both task")
	want(scope.With(t.Context(), scope.Set{}), all, "record both") // a task's error may name the records of any team
	if a, tasks := all.RunsForScopes("a"), all.RunsForScopes("tasks"); !a || tasks {
		t.Errorf("runs for scopes: a %t, tasks %t; want only a", a, tasks)
	}
}

func TestTeamIsToldOnlyOfItsOwnAgents(t *testing.T) {
	const agent = "spiffe://example.org/countersign/agent/kube/main/node-1.example.org"
	const text = "spiffe://example.org/agent/web needs " + agent + ". "
	c := New("entries", OfRecords(func(ctx context.Context, x *Report) {
		ShowToScope(ctx, x, finding.Finding{
			Severity: Notice, Subject: place.Entry("e"), Problem: text, Remedy: text,
			Command: "countersign agent show " + agent,
		})
	}))
	label := []identity.Selector{"agent:label:team:shop"}
	find := func(id string) (*identity.Agent, bool) { return &identity.Agent{Selectors: label}, id == agent }
	var admin, owner, team Report
	c.run(t.Context(), &admin, find)
	c.run(scope.With(t.Context(), scope.Set{{Selectors: label}}), &owner, find)
	c.run(scope.With(t.Context(), scope.Set{{Selectors: []identity.Selector{"agent:label:team:pay"}}}), &team, find)
	for who, f := range map[string]Report{"an admin without a scope": admin, "the agent's team": owner} {
		if got := f.Findings[0]; got.What != text || got.Command == "" {
			t.Errorf("%s got %v, want the whole finding", who, got)
		}
	}
	const want = "spiffe://example.org/agent/web needs (name hidden). "
	if f := team.Findings[0]; f.What != want || f.Todo != want || f.Command != "" {
		t.Errorf("another team got %v, want the text %q and no command", f, want)
	}
}
