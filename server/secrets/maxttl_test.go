package secrets

import (
	"strings"
	"testing"

	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
)

// Each secret of the fixture also has an older version that exceeds the limit.
func TestVersionsThatExceedMaxTTL(t *testing.T) {
	f := &fixedState{}
	f.add("bank/at-the-limit", 30*day, 20*day)
	f.add("shop/for-ever", 0, 0)
	f.add("shop/longer", 31*day, 20*day)
	if got, _ := f.examine(t.Context()); got != "" {
		t.Errorf("without a limit, got the findings %q, want none", got)
	}

	s := f.service()
	s.cfg.MaxTTL = 30 * day
	var all, scoped checks.Report
	s.Examine(t.Context(), &all)
	s.Examine(scope.With(t.Context(), scope.Set{{Name: "bank", Secrets: []string{"bank/"}}}), &scoped)

	if len(all.Findings) != 1 || !strings.HasPrefix(all.Findings[0].What, "5 stored versions exceed") {
		t.Errorf("got the findings %v, want one that counts 5 versions", all.Findings)
	}
	want := "1 stored version exceeds max_secret_ttl (30d), in bank/at-the-limit"
	if len(scoped.Findings) != 1 || scoped.Findings[0].What != want {
		t.Errorf("a scoped admin got the findings %v, want %q", scoped.Findings, want)
	}
}
