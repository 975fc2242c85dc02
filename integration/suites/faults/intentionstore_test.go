//go:build integration

package faults

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/store/storetest"
)

// TestIntentionsAcrossMembers changes rules at one member, and asks the others with and without a member down.
func TestIntentionsAcrossMembers(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	leader, others := c.MustLeader()
	var status struct {
		TrustDomain string `json:"trust_domain"`
	}
	if err := json.Unmarshal([]byte(c.MustAdmin("status", "-o", "json")), &status); err != nil {
		t.Fatal(err)
	}
	home, file := "spiffe://"+status.TrustDomain, filepath.Join(t.TempDir(), "rules.yaml")
	var rules []byte
	for i := range 1200 {
		rules = fmt.Appendf(rules, "- {id: r%d, from: %s/web/%d, to: %s/db, action: allow}\n", i, home, i, home)
	}
	if err := os.WriteFile(file, rules, 0o600); err != nil {
		t.Fatal(err)
	}
	call := fmt.Sprintf(" --from %s/web/7 --to %s/db", home, home)
	c.Run(others[0], 0, "intention create -f "+file)
	c.Run(others[1], 0, "intention create -f "+file, "Nothing to change")
	c.Run(others[1], 0, "intention check"+call)
	c.Run(others[0], 0, "intention traffic", "ca-1: its audit log", "ca-2: its audit log", "ca-3: its audit log")
	if out := c.Run(others[0], 0, "intention show r7"); strings.Contains(out, "not counted") {
		t.Errorf("a member did not answer: %s", out)
	}

	others[1].Kill()
	c.Run(others[0], 0, "intention create --deny"+call, "a deny overrides an allow")
	c.Run(leader, 6, "intention check"+call)
	c.Run(leader, 0, "intention show r7", others[1].Name+" (no answer)")
	c.Run(leader, 0, "intention simulate -f "+file, others[1].Name+" (no answer)", "no traffic was recorded")
}

// 100,000 rules for one destination fit, survive a snapshot, and make no write more expensive. The test is not
// parallel, because it counts allocations.
func TestStoreHolds100000Intentions(t *testing.T) {
	harness.Slow(t)
	const total, db = 100_000, "spiffe://example.org/ns/shop-production/sa/database"
	const command = "\x01" + `{"type":"create_intention","time":"2027-01-01T00:00:00.123456789Z","data":{` +
		`"id":"%026[1]d","from":"spiffe://example.org/ns/shop-production/sa/web-%[1]d","to":"` + db + `",` +
		`"action":"allow","ports":[5432],"managed_by":"intention/main/shop-production/web-to-database"}}`
	td := spiffeid.RequireTrustDomainFromString("example.org")
	s, restored, made := storetest.New(t, td, 3), storetest.New(t, td, 3), 0
	create := func(n int) {
		var batch []raft.Entry
		for range n {
			made++
			batch = append(batch, raft.Entry{Index: uint64(made) + 10, Data: fmt.Appendf(nil, command, made)})
		}
		s.ApplyBatch(batch)
	}
	create(1000)
	few := testing.AllocsPerRun(99, func() { create(1) })
	for made < total-100 {
		create(min(1000, total-100-made))
	}
	if many := testing.AllocsPerRun(99, func() { create(1) }); many > 2*few {
		t.Errorf("a write takes %v allocations, and took %v among 1,000 rules", many, few)
	}
	snap, err := s.Snapshot()
	s.Must(err)
	defer snap.Release()
	var saved bytes.Buffer
	_, err = snap.WriteTo(&saved)
	s.Must(err)
	s.Must(restored.Restore(&saved))
	if n, share := restored.IntentionUsage(); n != total || share > 0.7 || len(restored.IntentionsTo(db)) != total {
		t.Errorf("%d rules use %v of the room", n, share)
	}
}
