package member

import (
	"strings"
	"testing"
)

// A member finds out that its clock was set by comparing what it says with what it said. Go's monotonic reading would
// hide it.
func TestTimeShowsSteps(t *testing.T) {
	if now := newHooks().now().String(); strings.Contains(now, " m=") {
		t.Errorf("a member goes by %s", now)
	}
}
