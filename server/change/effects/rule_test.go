package effects

import "testing"

func TestWildcardDoesNotReplaceAnOutsideServicesName(t *testing.T) {
	const (
		wildcard = "rule a allow web countersign/outside/*"
		exact    = "rule b allow web countersign/outside/data/store"
		anyone   = "rule c allow * countersign/outside/data/store"
	)
	wantWarnings(t, [][3]string{
		{wildcard, exact, ""},
		{anyone, exact, "wider allow c exists"},
		{wildcard, "rule b allow web countersign/outside/data/*", "wider allow a exists"},
		{"rule a allow web *", "rule b allow web db", "wider allow a exists"},
		{"rule d deny web countersign/outside/*", exact, "denied by d"},
		{wildcard + "; " + exact, "-rule b", "also allowed by a. However, if this is a headless Service"},
	})
}
