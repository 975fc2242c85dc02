//go:build integration

package process

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestRenewalKeepsItsPredecessor uses a join token and a backup from before a renewal below an upstream. Only a taint
// then revokes the earlier authority.
func TestRenewalKeepsItsPredecessor(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	w := harness.NewWorld(t, 1, harness.NewCompanyPKI(t).YAML())
	m, a := w.Members[0], w.Agent()
	w.KeyIsOnRecord(a)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", harness.ClientID)...)
	first := w.X509Authorities()["active"].ID
	backup, data := filepath.Join(w.Dir, "backup"), filepath.Join(m.Dir, "data")
	harness.WriteFile(t, filepath.Join(w.Dir, "join"), []byte(w.MustAdmin("token", "create", "--agent")))
	w.SetBackupKey()
	w.MustAdmin("backup", "save", backup)

	// Another path to the same certificate causes the renewal that otherwise comes at half of the lifetime.
	config := filepath.Join(m.Dir, "server.yaml")
	before, err := os.ReadFile(config)
	must(err)
	after := strings.Replace(string(before), "cert_file: ", "cert_file: "+w.Dir+"/top", 1)
	renew := func() {
		m.Stop()
		harness.WriteFile(t, config, []byte(after))
		must(w.RestartMember(w.Ctx, m))
		w.Eventually("the renewal", func() error {
			if all := w.X509Authorities(); all["retiring"].ID != first {
				return fmt.Errorf("the authorities are %v, want %s to be retiring", all, first)
			}
			return nil
		})
	}
	must(os.Symlink("/", filepath.Join(w.Dir, "top")))
	renew()
	late := &cluster.Agent{Name: "late", Socket: filepath.Join(w.Dir, "late.sock"), Health: harness.FreeAddress(t)}
	harness.WriteFile(t, filepath.Join(w.Dir, "late.yaml"), fmt.Appendf(nil,
		"version: 1\nsocket: %s\nstate_dir: none\nkey_file: none\nhealth: %s\nattest: {join_token_file: %s/join}\n",
		late.Socket, late.Health, w.Dir))
	late.Process, err = w.Start(late.Name, nil, io.Discard,
		filepath.Join(harness.Bin, "countersign-agent"), "run", "-c", filepath.Join(w.Dir, "late.yaml"))
	must(err)
	w.Serves(late)
	late.Stop()

	m.Stop()
	harness.WriteFile(t, config, before)
	must(os.Rename(data, data+".lost"))
	_, err = m.Admin(w.Ctx, harness.Bin, "backup", "restore", backup, "-c", config, "--key", w.BackupKey())
	must(err)
	must(w.RestartMember(w.Ctx, m))
	w.Reboot(a)
	w.Serves(a)

	renew()
	active := w.X509Authorities()["active"].ID
	w.MustAdmin("authority", "taint", "--now", "--use-deadline", "2s", "--watch", first)
	if all := w.X509Authorities(); all["revoked"].ID != first || all["active"].ID != active {
		t.Errorf("the authorities are %v, want %s to be revoked and %s to stay active", all, first, active)
	}
}
