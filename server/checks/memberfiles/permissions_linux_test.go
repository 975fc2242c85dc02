package memberfiles

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config"
)

// installation lays out a member's files as a package would. Its only flaw is that the key is on the data disk.
func installation(t *testing.T, more string) Files {
	t.Helper()
	dir := t.TempDir()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	for name, mode := range map[string]os.FileMode{"data": 0o700, "data/audit": 0o700, "run": 0o755, "backup": 0o700} {
		must(os.MkdirAll(filepath.Join(dir, name), 0o700))
		must(os.Chmod(filepath.Join(dir, name), mode))
	}
	for name, mode := range map[string]os.FileMode{
		"server.yaml": 0o644, "data/kek": 0o600, "data/keyring": 0o600, "data/member.json": 0o600,
		"run/admin.sock": 0o600, "join": 0o600, "token": 0o600,
	} {
		must(os.WriteFile(filepath.Join(dir, name), nil, 0o600))
		must(os.Chmod(filepath.Join(dir, name), mode))
	}
	c, err := config.ParseServer("x", fmt.Appendf(nil, "version: 1\ntrust_domain: example.org\nname: m1\n"+
		"data_dir: %s/data\nadmin_socket: %s/run/admin.sock\nbackup: {dir: %s/backup}\njoin_token_file: %s/join\n"+
		"seal: {vault: {address: 'https://v', token_file: %s/token}}\n%s",
		dir, dir, dir, dir, dir, more))
	must(err)
	return Files{Config: c, ConfigPath: filepath.Join(dir, "server.yaml")}
}

func TestCheckFiles(t *testing.T) {
	found := func(c Files) (out []string) {
		r := &Report{Check: "files"}
		c.ExaminePermissions(r)
		disks := &Report{Check: "kek-here"}
		c.ExamineKeyDisks(disks)
		dir := filepath.Dir(c.ConfigPath)
		for _, f := range slices.Concat(r.Findings, disks.Findings) {
			if f.Todo == "" {
				t.Errorf("%v says not what to do", f)
			}
			out = append(out, f.Severity+" "+f.Check+" "+strings.TrimPrefix(strings.TrimPrefix(f.Where, dir), "/"))
		}
		slices.Sort(out)
		return out
	}
	const beside = "notice kek-here data/kek"
	if got := found(installation(t, "")); !slices.Equal(got, []string{beside}) {
		t.Errorf("found %q", got)
	}
	for name, mode := range map[string]os.FileMode{
		"server.yaml": 0o664, "data": 0o750, "data/keyring": 0o640, "data/kek": 0o604, "data/member.json": 0o602,
		"data/audit": 0o701, "run": 0o777, "run/admin.sock": 0o666,
		"backup": 0o770, "join": 0o644, "token": 0o440,
	} {
		c := installation(t, "")
		if err := os.Chmod(filepath.Join(filepath.Dir(c.ConfigPath), name), mode); err != nil {
			t.Fatal(err)
		}
		if got := found(c); !slices.Equal(got, slices.Sorted(slices.Values([]string{beside, "error files " + name}))) {
			t.Errorf("%s with %#o: found %q", name, mode, got)
		}
	}
	// A world-writable folder is safe if it has the sticky bit.
	c := installation(t, "")
	if err := os.Chmod(filepath.Join(filepath.Dir(c.ConfigPath), "run"), 0o777|os.ModeSticky); err != nil {
		t.Fatal(err)
	}
	if got := found(c); len(got) != 1 {
		t.Errorf("found %q", got)
	}
	// The check ignores keys that are not files.
	c = installation(t, "")
	c.Config.Seal.Key, c.Config.Backup.Key = "pkcs11:token=x", "pkcs11:token=x"
	if got := found(c); len(got) != 0 {
		t.Errorf("found %q", got)
	}
}

func TestBackupKeyBesideTheBackups(t *testing.T) {
	for sealKey, want := range map[string]bool{"pkcs11:token=x": true, "": false} {
		c := installation(t, "")
		c.Config.Backup.Key = "file:" + filepath.Join(filepath.Dir(c.ConfigPath), "token")
		c.Config.Seal.Key = cmp.Or(sealKey, c.Config.Seal.Key)
		r := &Report{Check: "kek-here"}
		c.ExamineKeyDisks(r)
		if got := strings.Contains(fmt.Sprint(r.Findings), "same file system as their key"); got != want {
			t.Errorf("with the seal key %q: found %v, want that finding: %t", sealKey, r.Findings, want)
		}
	}
}
