//go:build integration

package upgrade

import (
	"fmt"
	"slices"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// onlyNewSigned is the number of SVIDs that are signed when three entries are created and one is deleted.
const onlyNewSigned = 1 + 1 + 1 + 0

// TestChangedEntriesBetweenReleases checks that a change of entries leaves a workload's other SVIDs as they are.
func TestChangedEntriesBetweenReleases(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.LastCommit)
	for name, c := range map[string]struct{ member, agent string }{
		"an old member": {old, harness.Bin},
		"an old agent":  {harness.Bin, old},
		"both new":      {harness.Bin, harness.Bin},
	} {
		t.Run(name, func(t *testing.T) {
			w := harness.NewWorldOf(t, c.member, 1, "")
			w.Bin = c.agent
			a := w.Agent()
			w.Bin = c.member
			var ids, entries []string
			var stream *harness.Stream
			served := func(got []string) bool { return slices.Equal(got, ids) }
			for i := range 3 {
				ids = append(ids, fmt.Sprint("spiffe://", harness.TrustDomain, "/", i))
				entries = append(entries, w.CreateEntry(append(harness.UIDSelectors(), "--id", ids[i])...))
				if stream == nil {
					stream = w.Watch(a)
				}
				w.Until(stream, "the new entry", served)
			}
			w.MustAdmin("entry", "delete", entries[0])
			ids = ids[1:]
			w.Until(stream, "the deletion", served)
			got, _ := w.Metric(a.Health, `countersign_agent_svids_issued_total{kind="x509"}`)
			if got != onlyNewSigned {
				t.Errorf("%v SVIDs were signed, want %v", got, onlyNewSigned)
			}
			if cluster.StateDir(w.Dir, a.Name) == "none" {
				return
			}
			// The old agent restores SVIDs with several keys.
			a.Stop()
			w.Bin = old
			if err := w.RestartAgent(w.Ctx, a); err != nil {
				t.Fatal(err)
			}
			w.Members[0].Stop()
			w.Until(w.Watch(a), "the restored SVIDs", served)
		})
	}
}
