package member

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity/revocation"
)

// A recovered member raises the bundle's sequence above all earlier ones, and then removes the marker.
func TestRecoveredMarker(t *testing.T) {
	t.Parallel()
	c := testConfig(t)
	_, _, stop := startMember(t, c)
	stop()
	marker := filepath.Join(c.DataDir, "recovered")
	if err := os.WriteFile(marker, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	m, _, _ := startMember(t, c)
	for deadline := began.Add(time.Minute); exists(marker); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the marker stays")
		}
	}
	if got := m.store.Bundle().Sequence; got < uint64(began.UnixMicro()) {
		t.Errorf("the bundle goes on at %d", got)
	}
	if got := m.store.Revocations().Floor(); uint64(got) <= m.store.Revision() {
		t.Errorf("the marks go on at %d", got)
	}
}

// No agent tells this member that its folder was put back to a copy.
func TestSequenceAfterASnapshot(t *testing.T) {
	t.Parallel()
	c := testConfig(t)
	_, _, stop := startMember(t, c)
	stop()
	snapshot := filepath.Join(t.TempDir(), "snapshot")
	if err := os.Rename(c.DataDir, snapshot); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		putBack(t, snapshot, c.DataDir)
		began := uint64(time.Now().UnixMicro())
		m, _, stop := startMember(t, c)
		until(t, "the sequence has reached the time", func() bool { return m.store.Bundle().Sequence >= began })
		stop()
	}
}

// No agent tells this member that its folder was put back, and that it has handed out higher marks than it knows.
func TestRevocationAfterASnapshot(t *testing.T) {
	t.Parallel()
	c := testConfig(t)
	web := spiffeid.RequireFromPath(spiffeid.RequireTrustDomainFromString(c.TrustDomain), "/web")
	lost := &revocation.SVID{ID: web, Own: true}
	for _, restarted := range []bool{false, true} {
		m, _, stop := startMember(t, c)
		until(t, "the cluster has epochs", func() bool { return len(m.store.History().Epochs) > 0 })
		if !restarted {
			lost.Mark = m.store.Revocations().Floor() + 1000
		}
		_, err := m.store.Writer(m.node).Revoke(t.Context(), revocation.Earlier(web, time.Now(), time.Minute, 0))
		if err != nil {
			t.Fatal(err)
		}
		set := m.store.Revocations()
		if covered := set.Covers(lost, time.Now()) != nil; covered != restarted {
			t.Errorf("restarted: %t; a higher mark is covered: %t", restarted, covered)
		}
		if mark, err := m.markSVID(web); err != nil ||
			set.Covers(&revocation.SVID{ID: web, Mark: revocation.Mark(mark), Own: true}, time.Now()) != nil {
			t.Errorf("a new SVID is revoked: mark %d, %v", mark, err)
		}
		stop()
	}
}

func putBack(t *testing.T, snapshot, dir string) {
	t.Helper()
	err := errors.Join(os.RemoveAll(dir), os.CopyFS(dir, os.DirFS(snapshot)),
		filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return errors.Join(err, os.Chmod(path, 0o700))
			}
			return os.Chmod(path, 0o600)
		}))
	if err != nil {
		t.Fatal(err)
	}
}
