//go:build integration

package integration

import (
	"testing"

	"countersign.io/countersign/integration/cluster"
)

// TestAgentUpgraded upgrades a member and an agent of the first release, which knows no lasting keys: either may go
// first. The agent gets its key on record by itself, and the reboot after that does not lock it out.
func TestAgentUpgraded(t *testing.T) {
	t.Parallel()
	old := buildOld(t)
	for name, agentFirst := range map[string]bool{"the agent first": true, "the member first": false} {
		t.Run(name, func(t *testing.T) {
			w := newWorldOf(t, old, 1, "x509_ttl: 30s\n")
			t.Cleanup(func() { soundLogs(t, w.Dir) })
			if cluster.StateDir(w.Dir, "agent-1") == "none" {
				t.Skip("there is no /dev/shm: this machine offers no tmpfs to keep SVIDs in")
			}
			a := w.agent()
			w.createEntry(append(uidSelectors(), "--id", "spiffe://"+trustDomain+"/me")...)
			member := func() {
				w.Members[0].Stop()
				w.Bin = bin
				if err := w.RestartMember(w.ctx, w.Members[0]); err != nil {
					t.Fatal(err)
				}
			}
			if !agentFirst {
				member()
			}
			a.Stop()
			w.again(a) // this version, with the old version's state on the tmpfs
			w.serves(a)
			if agentFirst {
				member()
			}
			w.keyIsOnRecord(a)
			w.reboot(a)
			w.serves(a)
		})
	}
}
