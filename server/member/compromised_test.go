package member

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/member/backups"
)

// compromiseJWT gives up the active JWT authority as compromised, and waits until it is revoked.
func (m *member) compromiseJWT(t *testing.T) (revoked identity.Authority) {
	t.Helper()
	for _, a := range m.store.Authorities() {
		if a.Kind == identity.AuthorityJWT && a.State == identity.AuthorityActive {
			revoked = a
		}
	}
	if _, err := adminv1.NewTrustClient(m.adminConn(t)).Rotate(t.Context(), &adminv1.RotateRequest{
		Kind: "jwt", Compromised: revoked.ID, AckDeadline: durationpb.New(time.Second),
		UseDeadline: durationpb.New(time.Second),
	}); err != nil {
		t.Fatal(err)
	}
	until(t, "the authority is revoked", func() bool {
		for _, a := range m.store.Authorities() {
			if a.ID == revoked.ID {
				revoked = a
			}
		}
		return distrust.Compromised(revoked)
	})
	return revoked
}

func TestRevocationIsBackedUp(t *testing.T) {
	c := testConfig(t)
	c.Backup.Dir = shortDir(t)
	m, _, _ := startMember(t, c)
	until(t, "the first backup is made", func() bool { return m.backups.Covered() > 0 }) // the next is a day away
	revoked := m.compromiseJWT(t)
	until(t, "a backup follows", func() bool { return m.backups.Covered() >= revoked.Revision })
	newest, err := backups.Choose(t.Context(), c, "")
	if err != nil {
		t.Fatal(err)
	}
	other := testConfig(t)
	other.Backup.Key = c.Backup.Key
	res, err := dirOf(t, other).Restore(t.Context(), other, newest.Path, time.Now(), nil)
	if err != nil || len(res.Trusted) != 2 || strings.Contains(strings.Join(res.Trusted, " "), revoked.ID) {
		t.Errorf("restoring it: %+v, %v", res, err)
	}
	until(t, "check is content", func() bool { return m.findings(t, "backups") == "" })
}

func TestRestoreFromBeforeARevocation(t *testing.T) {
	c := testConfig(t)
	m, _, stop := startMember(t, c)
	early := filepath.Join(m.testDir(), "early")
	m.saveTo(t, early)
	revoked := m.compromiseJWT(t)
	if got := m.findings(t, "backups"); !strings.Contains(got, "warning jwt authority "+revoked.ID) {
		t.Errorf("without a backup since, check reports %q", got)
	}
	if err := m.saveRequested(t.Context(), io.Discard); err != nil {
		t.Fatal(err)
	}
	stop()
	m, _, stop = startMember(t, c)
	if got := m.findings(t, "backups"); got != "" {
		t.Errorf("after a backup and a restart, check reports %q", got)
	}
	stop()

	files, err := os.ReadDir(c.DataDir)
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range files {
		if f.Name() != distrust.FileName {
			if err := os.RemoveAll(filepath.Join(c.DataDir, f.Name())); err != nil {
				t.Fatal(err)
			}
		}
	}
	res, err := dirOf(t, c).Restore(t.Context(), c, early, time.Now(), nil)
	if err != nil || !strings.Contains(strings.Join(res.Next, "\n"), revoked.ID+" (active) is trusted again") {
		t.Fatalf("restore says %+v, %v", res, err)
	}
	m = newMember(c, slog.New(slog.DiscardHandler))
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- m.serve(ctx, nil) }()
	defer func() { cancel(); <-done }()
	until(t, "the member leads, and refuses to issue", func() bool {
		err := m.ready()
		return err != nil && strings.Contains(err.Error(), revoked.ID+" was revoked as compromised, and a restore") &&
			m.node.IsLeader()
	})
	m.compromiseJWT(t)
	until(t, "it issues again", func() bool { return m.ready() == nil })
}

func TestUnreadableListStopsStartAndRestore(t *testing.T) {
	c, other := testConfig(t), testConfig(t)
	other.Backup.Key = c.Backup.Key
	m, _, stop := startMember(t, c)
	saved := filepath.Join(m.testDir(), "saved")
	m.saveTo(t, saved)
	stop()
	for _, dir := range []string{c.DataDir, other.DataDir} {
		path := filepath.Join(dir, distrust.FileName)
		if err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(path, []byte(`{"version":1}`), 0o600),
			os.Chmod(path, 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	_, restoreErr := dirOf(t, other).Restore(ctx, other, saved, time.Now(), nil)
	for _, err := range []error{restoreErr, newMember(c, slog.New(slog.DiscardHandler)).serve(ctx, cancel)} {
		if err == nil || !strings.Contains(err.Error(), "replace it with a copy") {
			t.Errorf("got %v, want a refusal with advice", err)
		}
	}
}
