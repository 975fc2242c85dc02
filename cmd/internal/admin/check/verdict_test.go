package check

import "testing"

func TestVerdictSaysThatWorkloadsAreFailing(t *testing.T) {
	for _, c := range []struct{ severity, check, ignore, want string }{
		{Warning, "failing-workloads", "", "Needs attention: 1 warning (workloads are failing)"},
		{Notice, "failing-workloads", "", "Healthy: no errors or warnings, 1 notice (workloads are failing)"},
		{
			Warning, "failing-workloads", "failing-workloads",
			"Healthy: no problems found (workloads are failing) (1 finding ignored)",
		},
		{Warning, "disk", "", "Needs attention: 1 warning"},
	} {
		r := &Report{Examined: []string{"members"}}
		r.Add(c.severity, c.check, "where", "what", "todo")
		r.SortAndFilter([]string{c.ignore})
		if got := r.Summary(); got != c.want {
			t.Errorf("the verdict is %q, want %q", got, c.want)
		}
	}
}
