package auditwords

import (
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/mesh/intention"
)

func TestDecisions(t *testing.T) {
	for _, c := range []struct{ verdict, id, reason, want string }{
		{"denied", "block-web", intention.ReasonDenied, "Denied by intention block-web"},
		{"denied", "*", intention.ReasonDenied, "Denied by several intentions"},
		{"denied", "", intention.ReasonNoRule, "Denied: no intention allows the call"},
		{"denied", "web", "a newer reason", "Denied: a newer reason (intention web)"},
		{"allowed", "web", intention.ReasonAllowed, "Allowed by intention web"},
		{"allowed", "", "", "Allowed"},
		{"per-request", "", intention.ReasonHTTPRules, "Depends on the request: HTTP intentions decide each request"},
	} {
		got := Decision(&adminv1.ExplainIntentionResponse_Decision{Verdict: c.verdict, Rule: c.id, Reason: c.reason})
		if got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

func TestReasonRewordsOnlyWholeReasons(t *testing.T) {
	for stored, want := range map[string]string{
		"more of the same kind (denied), which were counted only": "similar events (denied) were counted " +
			"instead of being recorded individually",
		`secret "a rule denies it" not found`: `secret "a rule denies it" not found`,
	} {
		if got := Reason(stored); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
