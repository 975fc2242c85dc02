package member

import (
	"strings"
	"testing"
)

// A member detects that its clock was set by comparing readings. Go's monotonic reading would hide the change.
func TestTimeShowsSteps(t *testing.T) {
	if now := newHooks().now().String(); strings.Contains(now, " m=") {
		t.Errorf("a member goes by %s", now)
	}
}
