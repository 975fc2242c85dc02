//go:build integration

package upgrade

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/store"
)

// keyWorld is a cluster of the last release whose members read their backup key from a file.
type keyWorld struct {
	*harness.World
	saved   string // the admin's own copy of the key
	backups string
}

// TestConvertTheBackupKeyAndRestore upgrades a cluster, rolls it back under the hold, and upgrades it for good. It then
// hands the backup key to the cluster, loses all members, and restores them on new machines.
func TestConvertTheBackupKeyAndRestore(t *testing.T) {
	t.Parallel()
	last, dir := harness.BuildRelease(t, harness.LastCommit), t.TempDir()
	w := &keyWorld{saved: filepath.Join(dir, "saved.key"), backups: filepath.Join(dir, "backups")}
	installed, key := filepath.Join(dir, "backup.key"), []byte(harness.Random(16))
	harness.WriteFile(t, w.saved, key)
	harness.WriteFile(t, installed, key)
	setting := "  key: file:" + installed + "\n"
	w.World = harness.NewWorldOf(t, last, 3, "backup:\n  dir: "+w.backups+"\n"+setting)
	f := &harness.Faults{World: w.World}
	w.must(w.AllVote(w.Ctx))
	roots := w.MustAdmin("bundle", "show", "--format", "pem")
	w.Members[2].Env = append(w.Members[2].Env, "COUNTERSIGN_HOLD_LEVEL=true")

	t.Log("The key stays in its file, and a member that joins needs it.")
	w.restartAll(harness.Bin)
	w.fails("requires --backup-key-file", w.initOf(w.newMachine("ca-4"), "join", "--token-file", w.token())...)
	w.savesWithTheKey("held")

	t.Log("The last release runs on the same data, and reads what the new one has saved.")
	w.restartAll(last)
	levelIs(f, w.Members[0], last, harness.LastLevel)
	w.MustAdmin("backup", "inspect", filepath.Join(dir, "held"), "--key", "file:"+w.saved)
	w.savesWithTheKey("back")

	t.Log("After the upgrade, the cluster takes the key, and the members do without the file.")
	w.restartAll(harness.Bin)
	w.succeeds("cluster", "finish-upgrade")
	levelIs(f, w.Members[0], harness.Bin, store.Level)
	w.succeeds("backup", "key", "set", w.saved)
	for _, m := range w.Members {
		file := filepath.Join(m.Dir, "server.yaml")
		text, err := os.ReadFile(file)
		w.must(err)
		harness.WriteFile(t, file, []byte(strings.Replace(string(text), setting, "", 1)))
	}
	w.restartAll(harness.Bin)
	w.must(os.Remove(installed))
	w.CreateEntry("-s", "k8s:ns:late", "--id", "spiffe://"+harness.TrustDomain+"/late")
	w.savesWithTheKey("backups/last.backup")
	w.succeeds("backup", "rehearse", "-c", filepath.Join(w.Members[1].Dir, "server.yaml"))

	t.Log("All members are lost. Only the first of the new ones gets the key.")
	for _, m := range w.Members {
		m.Kill()
		w.must(os.RemoveAll(filepath.Join(m.Dir, "data")))
	}
	w.restoreOnNewMachines()
	if got := w.MustAdmin("bundle", "show", "--format", "pem"); got != roots {
		t.Errorf("the restored cluster has the roots\n%s\nwant\n%s", got, roots)
	}
	if got := w.MustAdmin("entry", "list"); !strings.Contains(got, "/late") {
		t.Errorf("the restored cluster lacks the last entry:\n%s", got)
	}
	w.savesWithTheKey("restored")
}

func (w *keyWorld) restoreOnNewMachines() {
	first := w.newMachine("ca-1")
	w.run(w.initOf(first, "first", "--backup-key-file", w.saved)...)
	steps := w.run("backup", "restore", w.backups, "-c", filepath.Join(first.Dir, "server.yaml"), "-o", "json")
	if !strings.Contains(steps, "is in force again") {
		w.T.Errorf("the restore does not say which key is in force:\n%s", steps)
	}
	w.Members = []*cluster.Member{first}
	w.must(w.RestartMember(w.Ctx, first))

	wrong := filepath.Join(w.T.TempDir(), "wrong.key")
	harness.WriteFile(w.T, wrong, []byte(harness.Random(16)))
	for _, name := range []string{"ca-2", "ca-3"} {
		m := w.newMachine(name)
		join := w.initOf(m, "join", "--token-file", w.token())
		w.fails("different backup key", append(join, "--backup-key-file", wrong)...)
		w.run(join...)
		w.Members = append(w.Members, m)
		w.must(w.RestartMember(w.Ctx, m))
	}
	w.must(w.AllVote(w.Ctx))
}

func (w *keyWorld) restartAll(bin string) {
	w.Bin = bin
	for _, m := range w.Members {
		m.Stop()
		w.must(w.RestartMember(w.Ctx, m))
	}
}

// savesWithTheKey has each member save a backup, and opens it with the admin's copy of the key.
func (w *keyWorld) savesWithTheKey(name string) {
	w.T.Helper()
	file := filepath.Join(filepath.Dir(w.saved), name)
	for _, m := range w.Members {
		w.Eventually(m.Name+" saves a backup", func() error {
			_, err := m.Admin(w.Ctx, w.Bin, "backup", "save", file, "--force")
			return err
		})
		w.MustAdmin("backup", "inspect", file, "--key", "file:"+w.saved)
	}
}

// newMachine makes a directory with the settings that let several members share this machine.
func (w *keyWorld) newMachine(name string) *cluster.Member {
	m := &cluster.Member{
		Name: name, Dir: filepath.Join(w.Dir, "new-"+name), Address: harness.FreeAddress(w.T),
		Health: harness.FreeAddress(w.T),
	}
	m.Socket = filepath.Join(m.Dir, "admin.sock")
	w.must(os.Mkdir(m.Dir, 0o700))
	harness.WriteFile(w.T, filepath.Join(m.Dir, "shared.yaml"), fmt.Appendf(nil,
		"listen: %s\nhealth: %s\nadmin_socket: %s\nbackup: {dir: %s}\n", m.Address, m.Health, m.Socket, w.backups))
	return m
}

func (w *keyWorld) initOf(m *cluster.Member, args ...string) []string {
	return append([]string{
		"init", "--production", "--trust-domain", harness.TrustDomain, "--name", m.Name, "--advertise", m.Address,
		"--dir", m.Dir, "--data-dir", filepath.Join(m.Dir, "data"),
		"--shared-file", filepath.Join(m.Dir, "shared.yaml"),
	}, args...)
}

// token returns a file with a member's join token.
func (w *keyWorld) token() string {
	file := filepath.Join(w.T.TempDir(), "token")
	harness.WriteFile(w.T, file, []byte(w.succeeds("token", "create", "--server")))
	return file
}

// succeeds repeats an admin's command, because a restart may have left the cluster without a leader for a moment.
func (w *keyWorld) succeeds(args ...string) (out string) {
	w.T.Helper()
	w.Eventually(strings.Join(args, " "), func() (err error) {
		out, err = w.Admin(w.Ctx, args...)
		return err
	})
	return out
}

func (w *keyWorld) must(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

func (w *keyWorld) run(args ...string) string {
	w.T.Helper()
	r := w.Countersign(nil, args...)
	if r.Code != 0 {
		w.T.Fatalf("%q: exit code %d: %s", args, r.Code, r.Errs)
	}
	return r.Out
}

func (w *keyWorld) fails(want string, args ...string) {
	w.T.Helper()
	w.Eventually(args[0]+" fails with "+want, func() error {
		r := w.Countersign(nil, args...)
		if r.Code == 0 {
			w.T.Fatalf("%q succeeded, want an error that says %q", args, want)
		}
		if !strings.Contains(strings.Join(strings.Fields(r.Errs), " "), want) {
			return fmt.Errorf("it says: %s", r.Errs)
		}
		return nil
	})
}
