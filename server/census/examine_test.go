package census

import (
	"testing"

	"countersign.io/countersign/server/checkup"
)

func TestLaggingSiteIsNoAgent(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	r.Other("m2", nil, connected("spiffe://example.org/site-b"))
	x := &checkup.Report{Now: r.Now}
	r.srv.ExamineAgents(t.Context(), x)
	if len(x.Findings) != 1 || x.Findings[0].Command != "countersign bundle status" {
		t.Errorf("the findings are %v, want one whose command works for a downstream cluster", x.Findings)
	}
}
