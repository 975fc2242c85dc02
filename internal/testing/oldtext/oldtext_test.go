package oldtext

import (
	"fmt"
	"strings"
	"testing"
)

type recorder struct {
	testing.TB
	failure string
}

func (r *recorder) Errorf(format string, args ...any) { r.failure = fmt.Sprintf(format, args...) }

func TestCheckExplainsABrokenPromise(t *testing.T) {
	for _, c := range []struct {
		match   Match
		message string
		kept    bool
	}{
		{Contains, "a b c", true}, {Contains, "a c", false},
		{BeginsWith, "b c", true}, {BeginsWith, "a b", false},
		{Equals, "b", true}, {Equals, "b c", false},
	} {
		r := &recorder{TB: t}
		Text{"b", c.match, "old agents", "they hang"}.Check(r, c.message)
		explained := strings.Contains(r.failure, "old agents") && strings.Contains(r.failure, "they hang")
		if (r.failure == "") != c.kept || explained == c.kept {
			t.Errorf("%q must %s b: got the failure %q, want one with the reason: %t",
				c.message, c.match, r.failure, !c.kept)
		}
	}
}
