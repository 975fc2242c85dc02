package member

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/raft/disk"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/sealkey"
)

func TestDivergenceReport(t *testing.T) {
	r := readReport("testdata/diverged")
	if text, urgent := r.summary(); text != "differing records: 2, lost bans: 1" || !urgent || r.CopySequence != 2 {
		t.Fatalf("%q, urgent %v, of %+v", text, urgent, r)
	}
	r.Differences[0].Lost = "secret"
	if text, urgent := r.summary(); text != "differing records: 2, lost or since destroyed secrets: 1" || !urgent {
		t.Errorf("%q, urgent %v", text, urgent)
	}
	r.Differences = r.Differences[1:]
	if text, urgent := r.summary(); urgent {
		t.Errorf("urgent without a loss: %q", text)
	}
	if text, urgent := readReport(t.TempDir()).summary(); !urgent {
		t.Errorf("a copy without a report passes as harmless: %q", text)
	}
}

// editRaft changes the raft folder of a stopped member.
func (m *member) editRaft(t *testing.T, edit func(*disk.Folder) error) {
	t.Helper()
	f, err := disk.OpenOffline(m.data.File("raft"), m.c.Name)
	if err == nil {
		err = errors.Join(edit(f), f.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
}

func TestBlockedMemberKeepsItsState(t *testing.T) {
	c := testConfig(t)
	m, _, stop := startMember(t, c)
	if m.keepsDivergedState() {
		t.Error("a healthy member could not leave")
	}
	stop()
	m.editRaft(t, func(f *disk.Folder) error { return f.WriteDoubts(disk.Doubts{Diverged: "it differs"}) })
	for _, name := range []string{"1", "2", "3"} {
		if err := os.MkdirAll(filepath.Join(m.data.File(divergedDir), name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	m = newMember(c, slog.New(slog.DiscardHandler))
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- m.serve(ctx, nil) }()
	defer func() { cancel(); <-done }()
	until(t, "the copy is blocked", func() bool { return m.serving.Load() != nil && m.node.Agreement().Blocked != "" })
	if m.ready() == nil || !m.keepsDivergedState() {
		t.Error("it issues, or would erase its only state when it is removed")
	}
}

func TestBackupOfDiscardedHistoryCoversNothing(t *testing.T) {
	c := testConfig(t)
	m, _, stop := startMember(t, c)
	m.noteBackup(1000)
	stop()
	c.Backup.Dir = shortDir(t)
	kek, closeKEK, err := sealkey.OpenBackup(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	defer closeKEK()
	at := time.Now().UTC().Add(-time.Minute).Truncate(time.Second)
	f, err := os.Create(filepath.Join(c.Backup.Dir, "countersign-ca-1-"+at.Format("20060102T150405Z")+".backup"))
	if err != nil {
		t.Fatal(err)
	}
	h := backup.Header{TrustDomain: m.td.Name(), Member: c.Name, Level: 1, CreatedAt: at, Revision: 1000}
	err = backup.Save(t.Context(), f, kek, h, m.data.Keyring, 0, func(io.Writer) error { return nil })
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
	if err := m.data.SaveOwnBackups(backups.Owned{Names: []string{filepath.Base(f.Name())}}); err != nil {
		t.Fatal(err)
	}
	for _, want := range []uint64{1000, 0} { // after a restart, and after the last steps of a rebuild
		m, _, stop = startMember(t, c)
		until(t, "the backup is found", func() bool { _, newest := m.backups.Newest(); return !newest.IsZero() })
		if covered, noted := m.backups.Covered(), m.data.BackupRevision(); covered != want || noted != want {
			t.Errorf("revision %d is covered and %d is noted, want %d", covered, noted, want)
		}
		stop()
		m.editRaft(t, func(f *disk.Folder) error { return f.WriteRebuild(disk.Rebuild{Discarded: true}) })
	}
}
