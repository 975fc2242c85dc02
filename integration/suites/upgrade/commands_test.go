//go:build integration

package upgrade

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestCommandsWithLastRelease runs the steps of a command that depend on the member (names, previews and --strict)
// against a member of the last release.
func TestCommandsWithLastRelease(t *testing.T) {
	t.Parallel()
	w := harness.NewWorldOf(t, harness.BuildRelease(t, harness.LastCommit), 1, "")
	w.Agent()

	const web, nothingChanged = "spiffe://" + harness.TrustDomain + "/web", "Nothing was changed (--dry-run)"
	entry := w.CreateEntry("--id", web, "-s", "k8s:cluster:test", "-s", "k8s:ns:shop")
	w.MustAdmin("revocation", "create", "--id", web)

	// A change succeeds only if the dry runs and the refusals before it have changed nothing.
	for _, step := range []struct {
		line string
		code int
		says string
	}{
		{"entry delete " + entry[:12] + " --dry-run", 0, nothingChanged},
		{"entry delete " + entry[:4], 2, "too short"},
		{"entry delete " + entry[:12], 0, "Deleted entry " + entry[:12]},
		{"entry show " + entry, 3, "not found"},

		{"revocation delete " + web + " --dry-run", 0, nothingChanged},
		{"revocation delete " + web + " --dry-run --strict", 1, "--strict is set"},
		{"revocation delete " + web + " --strict", 1, "--strict is set"},
		{"revocation delete " + web, 0, "Deleted the revocation"},

		{"scope create shop --id " + web + " --selector k8s:ns:shop,or,agent:label:team:shop", 2, `selector "or"`},

		{"transit create cards", 0, "Created transit key cards"},
		{"transit delete cards --dry-run", 0, nothingChanged},
		{"transit delete cards", 1, "Type the key's name"},
		{"transit delete cards --confirm cards", 0, "Deleted transit key cards"},

		{"agent evict node-1 --dry-run", 0, "Resolved node-1 to spiffe://"},
		{"agent evict node-1 node-2", 3, "no agent was evicted"},
		{"agent evict node-1", 0, "Evicted agent spiffe://"},
	} {
		got := w.Countersign(nil, append(strings.Fields(step.line), "--socket", w.Members[0].Socket)...)
		if got.Code != step.code || !strings.Contains(got.Out+got.Errs, step.says) {
			t.Errorf("%s: got %+v, want the exit code %d and %q", step.line, got, step.code, step.says)
		}
	}
}
