//go:build integration

package upgrade

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestBackupsAcrossARollback upgrades a member with a backup schedule, rolls it back, upgrades it again, and then
// restores it from the directory that both releases have written.
func TestBackupsAcrossARollback(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	key, dir := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "backups")
	harness.WriteFile(t, key, []byte(strings.Repeat("k", 32)))
	w := &harness.AccessWorld{World: harness.NewWorldOf(t, last, 1,
		fmt.Sprintf("cluster: {hold_level: true}\nbackup: {dir: %s, every: 1m, keep: 1, key: 'file:%s'}\n", dir, key))}
	m := w.Members[0]
	conf := filepath.Join(m.Dir, "server.yaml")

	restart := func(bin string, whileStopped func()) {
		m.Stop()
		whileStopped()
		w.Bin = bin
		w.Must(w.RestartMember(w.Ctx, m))
	}
	// awaitOne waits until there is a single file of a kind, which is new, and returns it.
	awaitOne := func(what, pattern string) (file string) {
		w.Eventually(what, func() error {
			all, err := filepath.Glob(filepath.Join(dir, pattern))
			if err != nil || len(all) != 1 || strings.Contains(all[0], "-2020") {
				return fmt.Errorf("the directory has %v (%v), want only a new backup", all, err)
			}
			file = all[0]
			return nil
		})
		return file
	}
	// The next backup is due at once if the newest is from 2020. The member deletes only the names in its list.
	age := func(file string) func() {
		return func() {
			aged := "countersign-" + m.Name + "-20200101T000000Z.backup"
			w.Must(os.Rename(file, filepath.Join(dir, aged)))
			harness.Change(t, filepath.Join(m.Dir, "data", "own-backups.json"), func(list []byte) []byte {
				return bytes.Replace(list, []byte(filepath.Base(file)), []byte(aged), 1)
			})
		}
	}

	first := awaitOne("the last release makes a backup", "*Z.backup")
	restart(harness.Bin, age(first))
	upgraded := awaitOne("the upgraded member replaces the last release's backup", "*Z.backup")
	_, err := m.Admin(w.Ctx, last, "backup", "rehearse", upgraded, "-c", conf)
	w.Must(err)

	restart(last, age(upgraded))
	rolledBack := awaitOne("the last release replaces the upgraded member's backup", "*Z.backup")

	restart(harness.Bin, age(rolledBack))
	awaitOne("the second upgrade replaces the last release's backup", "*Z.backup")
	w.MustAdmin("transit", "create", "orders")
	awaitOne("the transit key triggers a backup", "*-keys.backup")

	restart(harness.Bin, func() {
		w.Must(os.RemoveAll(filepath.Join(m.Dir, "data")))
		_, err := m.Admin(w.Ctx, harness.Bin, "backup", "restore", dir, "-c", conf)
		w.Must(err)
	})
	if keys := w.MustAdmin("transit", "list"); !strings.Contains(keys, "orders") {
		t.Errorf("the restored cluster has the transit keys %q, want orders among them", keys)
	}
}
