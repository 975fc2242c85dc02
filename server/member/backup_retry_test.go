package member

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestOnlyARejectedSecretIDSlowsBackupsDown(t *testing.T) {
	t.Parallel()
	v, dir := newStandIn(t), shortDir(t)
	m := startHere(t, dir, "m1", v.settings(t, dir), func(m *member) {
		m.c.Backup.Key = "transit:transit/backup"
	})

	for _, c := range []struct {
		name            string
		sealed, rejects bool
		status          int
		risky           bool
	}{
		{name: "Vault is sealed", sealed: true},
		{name: "a policy denies the key", status: 403},
		{name: "the secret ID is rejected", rejects: true, risky: true},
	} {
		v.set(func() { v.sealed, v.rejects, v.status = c.sealed, c.rejects, c.status })
		err := m.saveBackup(t.Context(), io.Discard)
		if err == nil || m.backupRisksCredential(err) != c.risky {
			t.Errorf("%s: the backup returned %v, want a failure that is risky: %t", c.name, err, c.risky)
		}
	}
}

func TestALimitedTokenSlowsBackupsDown(t *testing.T) {
	t.Parallel()
	for _, uses := range []int{0, 50} {
		v, dir := newStandIn(t), shortDir(t)
		v.uses, v.live["s.given"] = uses, true
		file := filepath.Join(dir, "token")
		if err := os.WriteFile(file, []byte("s.given"), 0o600); err != nil {
			t.Fatal(err)
		}

		settings, _, _ := strings.Cut(v.settings(t, dir), "approle:")
		m := startHere(t, dir, "m1", settings+"token_file: "+file+"\n", func(m *member) {
			m.c.Backup.Key = "transit:transit/backup"
			m.probes.Speedup = 10_000
		})
		until(t, "the seal key was probed", func() bool {
			result := m.probes.Result(sealKeyID())
			return result.Err != nil || !result.LastSuccess.IsZero()
		})

		if risky := m.backupRisksCredential(io.ErrShortWrite); risky != (uses > 0) {
			t.Errorf("with num_uses %d, repeating a backup is risky: %t, want %t", uses, risky, uses > 0)
		}
	}
}
