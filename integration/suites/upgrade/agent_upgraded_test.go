//go:build integration

package upgrade

import (
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAgentUpgraded upgrades a member and an agent of the last release, in either order. A reboot after that does not
// lock the agent out.
func TestAgentUpgraded(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.LastCommit)
	for name, agentFirst := range map[string]bool{"the agent first": true, "the member first": false} {
		t.Run(name, func(t *testing.T) {
			w := harness.NewWorldOf(t, old, 1, "x509_ttl: 30s\n")
			t.Cleanup(func() { harness.SoundLogs(t, w.Dir) })
			if cluster.StateDir(w.Dir, "agent-1") == "none" {
				t.Skip("there is no /dev/shm: this machine offers no tmpfs to keep SVIDs in")
			}
			a := w.Agent()
			w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
			member := func() {
				w.Members[0].Stop()
				w.Bin = harness.Bin
				if err := w.RestartMember(w.Ctx, w.Members[0]); err != nil {
					t.Fatal(err)
				}
			}
			if !agentFirst {
				member()
			}
			a.Stop()
			w.Again(a) // this version, with the old version's state on the tmpfs
			w.Serves(a)
			if agentFirst {
				member()
			}
			w.KeyIsOnRecord(a)
			w.Reboot(a)
			w.Serves(a)
		})
	}
}
