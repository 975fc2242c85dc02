//go:build integration

package upgrade

import (
	"bytes"
	"fmt"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestStartOnLogTail starts on the data of a killed member of the release that kept its newest entries in log.tail.
func TestStartOnLogTail(t *testing.T) {
	old := harness.NewPlace(t, "ca-1", "")
	old.Cluster.Bin = harness.BuildRelease(t, harness.SecondCommit)
	old.MustStart(t, t.Context(), "")
	id := func(i int) string { return fmt.Sprintf("spiffe://%s/entry-%d", harness.TrustDomain, i) }
	for i := range 3 {
		if _, err := old.Member.Admin(t.Context(), old.Cluster.Bin, "entry", "create", "-s", fmt.Sprint("unix:uid:", i),
			"-s", "agent:kind:join_token", "--id", id(i)); err != nil {
			t.Fatal(err)
		}
	}
	old.Process.Kill()
	t.Run("whole", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-1", old.Data(""))
		p.MustStart(t, t.Context(), "")
		got := p.Entries(t, t.Context())
		for i := range 3 {
			if got[id(i)] == "" {
				t.Errorf("%s is lost: there are %v", id(i), got)
			}
		}
	})
	t.Run("missing", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-1", old.Data(""))
		harness.RemoveAll(t, p.Data("raft/log.tail"))
		p.NotStarted(t, "", harness.ExitFailure, "raft/log.tail is missing", "join it again")
	})
	t.Run("flipped byte", func(t *testing.T) {
		p := harness.NewPlace(t, "ca-1", old.Data(""))
		for _, file := range []string{"raft/log.db", "raft/log.tail"} {
			harness.Change(t, p.Data(file), func(b []byte) []byte {
				return bytes.ReplaceAll(b, []byte("entry-1"), []byte("entry-7"))
			})
		}
		p.NotStarted(t, "", harness.ExitFailure, "raft/log.db", "log entry ", "checksum", "does not match",
			"join it again")
	})
}
