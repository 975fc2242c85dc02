package member

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/member/backups"
)

func backupsIn(t *testing.T, dir, pattern string) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func TestNewKeysTriggerABackup(t *testing.T) {
	c := testConfig(t)
	c.Backup.Dir, c.Backup.Keep = shortDir(t), 1
	m, _, stop := startMember(t, c)
	until(t, "the first backup is made", func() bool { return m.backups.Covered() > 0 }) // the next is a day away
	scheduled := backupsIn(t, c.Backup.Dir, "*Z.backup")
	wantBackup := func(what string, revision uint64) {
		t.Helper()
		until(t, "a backup has "+what+" and has replaced the last triggered one", func() bool {
			return m.backups.Covered() >= revision && len(backupsIn(t, c.Backup.Dir, "*-keys.backup")) == 1
		})
	}
	transitRevision := func() uint64 {
		t.Helper()
		key, err := m.store.Secret(secret.TransitPrefix + "orders")
		if err != nil {
			t.Fatal(err)
		}
		return key.Revision
	}
	rotate := func() {
		t.Helper()
		if _, err := adminv1.NewTransitClient(m.adminConn(t)).RotateTransitKey(t.Context(),
			&adminv1.TransitKeyRequest{Name: "orders"}); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := adminv1.NewTransitClient(m.adminConn(t)).CreateTransitKey(t.Context(),
		&adminv1.CreateTransitKeyRequest{Name: "orders", Type: "aes256-gcm"}); err != nil {
		t.Fatal(err)
	}
	wantBackup("the transit key", transitRevision())
	rotate()
	wantBackup("its second version", transitRevision())

	before := m.authoritiesRevision()
	if _, err := adminv1.NewTrustClient(m.adminConn(t)).Rotate(t.Context(),
		&adminv1.RotateRequest{Kind: "x509"}); err != nil {
		t.Fatal(err)
	}
	until(t, "there is a new authority", func() bool { return m.authoritiesRevision() > before })
	wantBackup("the new authority", m.authoritiesRevision())

	if got := backupsIn(t, c.Backup.Dir, "*Z.backup"); len(got) != 1 || !slices.Equal(got, scheduled) {
		t.Errorf("the scheduled backups are %v, want only %v", got, scheduled)
	}

	// A key that changed while the member had no schedule, or just before it stopped, is saved after the start.
	stop()
	dir := c.Backup.Dir
	c.Backup.Dir = ""
	m, _, stop = startMember(t, c)
	rotate()
	stop()
	c.Backup.Dir = dir
	m, _, _ = startMember(t, c)
	wantBackup("the third version", transitRevision())
}

func TestUpgradedMemberAdoptsItsBackups(t *testing.T) {
	const name = "countersign-ca-1-20270105T080000Z.backup"
	for what, adopts := range map[string]bool{"upgraded": true, "restored": false, "scheduled later": false} {
		t.Run(what, func(t *testing.T) {
			c, file, asOf := zippedMember(t, release10Sample, release10Time())
			switch what {
			case "restored":
				c.DataDir += "-restored"
				if _, err := dirOf(t, c).Restore(t.Context(), c, file, release10Time(), nil); err != nil {
					t.Fatal(err)
				}
			case "scheduled later":
				_, _, stop := startMember(t, c, asOf)
				stop()
			}
			c.Backup.Dir = shortDir(t)
			if err := os.Rename(file, filepath.Join(c.Backup.Dir, name)); err != nil {
				t.Fatal(err)
			}

			m, _, _ := startMember(t, c, asOf)
			until(t, "the schedule knows a backup", func() bool { _, at := m.backups.Newest(); return !at.IsZero() })
			if owned, err := m.data.OwnBackups(); err != nil || owned.Adopting ||
				slices.Contains(owned.Names, name) != adopts {
				t.Errorf("the member owns %+v (%v), want %s among them: %t", owned, err, name, adopts)
			}
		})
	}
}

// The second cluster's backup is both later and of a higher revision, so nothing in the headers tells them apart.
func TestChooseRefusesTwoClusters(t *testing.T) {
	dir, key := shortDir(t), "file:"+filepath.Join(shortDir(t), "backup.key")
	if err := os.WriteFile(strings.TrimPrefix(key, "file:"), []byte(strings.Repeat("k", 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	c := testConfig(t)
	for i, name := range []string{"old", "new"} {
		c = testConfig(t)
		c.Backup.Key = key
		m, w, stop := startMember(t, c)
		until(t, "the cluster has a name", func() bool { return m.store.ClusterName() != 0 })
		m.saveTo(t, filepath.Join(dir, name+"-1.backup"))
		for n := range 1 + 10*i {
			if _, err := w.CreateEntry(t.Context(), time.Now(), entry(n)); err != nil {
				t.Fatal(err)
			}
		}
		m.saveTo(t, filepath.Join(dir, name+"-2.backup"))
		stop()
	}

	_, err := backups.Choose(t.Context(), c, dir)
	if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "2 clusters") ||
		!strings.Contains(err.Error(), "old-2.backup") || !strings.Contains(err.Error(), "new-2.backup") {
		t.Errorf("got %v, want a refusal that names the newest backup of each cluster", err)
	}

	for _, file := range backupsIn(t, dir, "new-*") {
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	}
	if choice, err := backups.Choose(t.Context(), c, dir); err != nil || filepath.Base(choice.Path) != "old-2.backup" {
		t.Errorf("with one cluster's backups, Choose() = %+v, %v, want old-2.backup", choice, err)
	}
}
