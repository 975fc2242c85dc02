package scopes

import (
	"context"
	"testing"

	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/server/checkup"
)

// A task's subject and error may name the records of any team.
func TestScopedAdminSeesNoFailingTasks(t *testing.T) {
	check := LimitChecks([]checkup.Check{{Name: "tasks", Run: func(_ context.Context, x *checkup.Report) {
		x.Add(checkup.Warning, "member ca-1", "a task fails", "")
	}}})[0]
	for want, ctx := range []context.Context{scope.With(t.Context(), scope.Set{}), t.Context()} {
		var x checkup.Report
		check.Run(ctx, &x)
		if len(x.Findings) != want {
			t.Errorf("found %v, want %d findings", x.Findings, want)
		}
	}
}
