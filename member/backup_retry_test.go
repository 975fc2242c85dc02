package member

import (
	"io"
	"testing"
)

func TestOnlyARejectedSecretIDSlowsBackupsDown(t *testing.T) {
	t.Parallel()
	v, dir := newStandIn(t), shortDir(t)
	m := startHere(t, dir, "m1", v.settings(t, dir), func(m *member) {
		m.c.Backup.Dir, m.c.Backup.Key = "", "transit:transit/backup"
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
