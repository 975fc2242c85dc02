//go:build integration

package process

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestRestoreAfterACompromise restores a backup whose root was revoked since. The agent refuses that cluster, although
// its pin names the root and it has rebooted, and comes back once the operator has followed the advice.
func TestRestoreAfterACompromise(t *testing.T) {
	t.Parallel()
	w := harness.NewWorld(t, 1, "")
	m, a := w.Members[0], w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	w.KeyIsOnRecord(a)
	file, data := filepath.Join(w.Dir, "backup"), filepath.Join(m.Dir, "data")
	w.SetBackupKey()
	w.MustAdmin("backup", "save", file)
	taint := []string{"authority", "taint", "--now", "--use-deadline", "10s", "--kind", "x509"}
	w.MustAdmin(append(taint, "--watch")...)
	w.Eventually("the agent has saved the revocation", func() error {
		if found, _ := filepath.Glob(filepath.Join(a.Dir, "*.compromised")); len(found) == 0 {
			return os.ErrNotExist
		}
		return nil
	})

	m.Kill()
	if err := os.Rename(data, data+".lost"); err != nil {
		t.Fatal(err)
	}
	out, err := m.Admin(w.Ctx, harness.Bin, "backup", "restore", file, "-c", filepath.Join(m.Dir, "server.yaml"),
		"--key", w.BackupKey())
	if err != nil || !strings.Contains(out, strings.Join(taint, " ")) {
		t.Fatalf("restore says %s, %v", out, err)
	}
	if err := w.RestartMember(w.Ctx, m); err != nil {
		t.Fatal(err)
	}
	w.Reboot(a)
	w.NotReady(a.Health, "revoked as compromised")

	w.MustAdmin(append(taint, "--ack-deadline", "1s", "--use-deadline", "1s", "--watch")...)
	harness.WriteFile(t, filepath.Join(a.Dir, "join"), []byte(w.MustAdmin("token", "create", "--agent")))
	w.Serves(a)
}
