//go:build integration

package upgrade

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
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
	// awaitOne waits until the files of a kind are those that must stay, and a single other one, which it returns.
	awaitOne := func(what, pattern string, staying ...string) (file string) {
		w.Eventually(what, func() error {
			all, err := filepath.Glob(filepath.Join(dir, pattern))
			others := slices.DeleteFunc(slices.Clone(all), func(f string) bool { return slices.Contains(staying, f) })
			if err != nil || len(others) != 1 || len(all) != len(staying)+1 || strings.Contains(others[0], "-2020") {
				return fmt.Errorf("the directory has %v (%v), want a new backup and %v", all, err, staying)
			}
			file = others[0]
			return nil
		})
		return file
	}
	// The next backup is due at once if the newest is from 2020.
	age := func(file string) func() {
		return func() {
			w.Must(os.Rename(file, filepath.Join(dir, "countersign-"+m.Name+"-20200101T000000Z.backup")))
		}
	}

	first := awaitOne("the last release makes a backup", "*Z.backup")
	restart(harness.Bin, age(first))
	upgraded := awaitOne("the upgraded member replaces the adopted backup", "*Z.backup")
	w.MustAdmin("transit", "create", "orders")
	triggered := awaitOne("the transit key triggers a backup", "*-keys.backup")

	restart(last, age(upgraded))
	rolledBack := awaitOne("the last release replaces the upgraded member's backup", "*Z.backup")
	_, err := m.Admin(w.Ctx, last, "backup", "rehearse", triggered, "-c", conf)
	w.Must(err)

	restart(harness.Bin, func() {})
	awaitOne("the second upgrade adopts nothing", "*Z.backup", rolledBack)

	restart(harness.Bin, func() {
		w.Must(os.RemoveAll(filepath.Join(m.Dir, "data")))
		_, err := m.Admin(w.Ctx, harness.Bin, "backup", "restore", dir, "-c", conf)
		w.Must(err)
	})
	if keys := w.MustAdmin("transit", "list"); !strings.Contains(keys, "orders") {
		t.Errorf("the restored cluster has the transit keys %q, want orders among them", keys)
	}
}
