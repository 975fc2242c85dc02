package effects

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

func TestSelectorCannotPoseAsAdvice(t *testing.T) {
	const s = "unix:path:/a. Run: `id` now"
	list := []identity.Selector{s}
	for _, arg := range []any{list[0], list, []string{s}} {
		got := prose.Split(sentence("no workload has %s. %s", arg, "Run: `ls`"))
		if len(got) != 1 || got[0].Command != "ls" {
			t.Errorf("with a %T, got the parts %q, want only the command ls", arg, got)
		}
	}
}
