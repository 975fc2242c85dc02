package checkup

import "testing"

func TestFindingHasOnePrefix(t *testing.T) {
	var x Report
	x.Add(Error, "member m1", "it does not issue: unavailable: no issuer: unavailable: no key", "")
	if got, want := x.Findings[0].What, "it does not issue: unavailable: no issuer: no key"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
