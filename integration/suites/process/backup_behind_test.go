//go:build integration

package process

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// survivor is one of three members that comes back alone after a power cut, without a leader.
type survivor struct {
	*harness.World
	*cluster.Member
	dir     string // for backups
	key     string
	entries int // that were acknowledged
}

func newSurvivor(t *testing.T, schedule string) *survivor {
	t.Helper()
	dir := t.TempDir()
	chmod(t, dir, 0o700)
	harness.WriteFile(t, filepath.Join(dir, "kek"), []byte(strings.Repeat("k", 32)))
	s := &survivor{dir: dir, key: "file:" + filepath.Join(dir, "kek"), entries: 5}
	s.World = harness.WorldOf(t, 3, fmt.Sprintf("backup: {key: '%s', %s}\n", s.key, strings.ReplaceAll(schedule, "DIR",
		dir)))
	for i := range s.entries {
		s.CreateEntry("-s", fmt.Sprint("k8s:ns:n", i), "--id", fmt.Sprint("spiffe://", harness.TrustDomain, "/", i))
	}
	s.Member = s.Members[0]
	return s
}

// powerCut ends all members at once, and starts one.
func (s *survivor) powerCut(meanwhile func()) {
	s.T.Helper()
	for _, m := range s.Members {
		m.Kill()
	}
	meanwhile()
	if err := s.LaunchMember(s.Member); err != nil {
		s.T.Fatal(err)
	}
	s.Eventually("the member answers", func() error {
		_, err := s.Member.Admin(s.Ctx, harness.Bin, "status", "--stale")
		return err
	})
}

func (s *survivor) save(file string) harness.Result {
	s.T.Helper()
	return s.Countersign(nil, "backup", "save", filepath.Join(s.dir, file), "--force", "--socket", s.Socket)
}

// whole checks that a backup has all that was acknowledged.
func (s *survivor) whole(file string, confirmed bool) {
	s.T.Helper()
	r := s.Countersign(nil, "backup", "inspect", file, "--key", s.key, "-o", "json")
	var in harness.BackupInfo
	if r.Code == 0 {
		harness.ParseJSON(s.T, r.Out, &in)
	}
	if r.Code != 0 || in.State.Entries != s.entries || in.State.Authorities != 2 || in.Header.Confirmed != confirmed {
		s.T.Errorf("%s: exit code %d, %+v, %s", filepath.Base(file), r.Code, in, r.Errs)
	}
}

// refused checks that the command saves nothing and says why.
func (s *survivor) refused(r harness.Result, file string) {
	s.T.Helper()
	if r.Code != harness.ExitUnavailable || !strings.Contains(r.Errs, "member ca-1 may be missing data") ||
		!strings.Contains(r.Errs, "Start the other members") {
		s.T.Errorf("exit code %d, %s", r.Code, r.Errs)
	}
	if _, err := os.Stat(filepath.Join(s.dir, file)); !errors.Is(err, os.ErrNotExist) {
		s.T.Errorf("it left a file: %v", err)
	}
}

// TestBackupsAfterAPowerCut: a member that restarts alone neither evicts a backup that a leader confirmed, nor writes
// one that lacks state it had before.
func TestBackupsAfterAPowerCut(t *testing.T) {
	t.Parallel()
	s := newSurvivor(t, "dir: DIR/scheduled, every: 1m, keep: 1")
	s.MustAdmin("backup", "save", filepath.Join(s.dir, "good"))
	scheduled := filepath.Join(s.dir, "scheduled")
	good := filepath.Join(scheduled, "countersign-ca-1-20260101T000000Z.backup")
	s.powerCut(func() { // right after a write
		if err := os.RemoveAll(scheduled); err != nil {
			t.Fatal(err)
		}
		if err := os.Mkdir(scheduled, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.Rename(filepath.Join(s.dir, "good"), good); err != nil {
			t.Fatal(err)
		}
		// The backup stands for one of the schedule's, so the member must be allowed to delete it.
		harness.WriteFile(t, filepath.Join(s.Member.Dir, "data", "own-backups.json"),
			fmt.Appendf(nil, `{"version":1,"names":[%q]}`, filepath.Base(good)))
	})
	if r := s.save("now"); r.Code == 0 {
		s.whole(filepath.Join(s.dir, "now"), false)
	} else {
		s.refused(r, "now")
	}
	s.Eventually("the next backup is due", func() error {
		made, err := filepath.Glob(filepath.Join(scheduled, "*.backup"))
		if err != nil || len(made) == 1 && made[0] == good {
			var st struct{ Degraded []string }
			harness.ParseJSON(t, s.MustAdmin("status", "--stale", "-o", "json"), &st)
			if !strings.Contains(strings.Join(st.Degraded, "\n"), "the last scheduled backup failed") {
				return errors.Join(errors.New("none was made, and none failed"), err)
			}
		}
		return nil
	})
	s.whole(good, true)
	if err := s.RestartMember(s.Ctx, s.Members[1]); err != nil {
		t.Fatal(err)
	}
	if r := s.save("with a leader"); r.Code != 0 {
		t.Errorf("exit code %d, %s", r.Code, r.Errs)
	}
	s.whole(filepath.Join(s.dir, "with a leader"), true)
}

// TestBackupOfASurvivor: a member that restarts alone recovers its state up to its recorded progress, and saves it. If
// an earlier release recorded no progress, the member saves nothing.
func TestBackupOfASurvivor(t *testing.T) {
	t.Parallel()
	s := newSurvivor(t, "")
	good := filepath.Join(s.dir, "good")
	s.MustAdmin("backup", "save", good)
	var in harness.BackupInfo
	harness.ParseJSON(t, s.MustAdmin("backup", "inspect", good, "--key", s.key, "-o", "json"), &in)
	record := filepath.Join(s.Dir, "data", "raft", "applied")
	s.Eventually("it is on record how far the state is", func() error {
		raw, err := os.ReadFile(record)
		var entry uint64
		if _, scanErr := fmt.Sscanf(string(raw), "version 1, entry %d,", &entry); err == nil &&
			(scanErr != nil || entry < in.Header.Revision) {
			err = fmt.Errorf("%q, and the state is at %d", raw, in.Header.Revision)
		}
		return err
	})
	s.powerCut(func() {})
	if r := s.save("good"); r.Code != harness.ExitFailure ||
		!strings.Contains(r.Errs, good+" was not replaced, because the new backup may be less complete") {
		t.Errorf("over a confirmed one: exit code %d, %s", r.Code, r.Errs)
	}
	s.whole(good, true)
	if r := s.save("alone"); r.Code != 0 || !strings.Contains(r.Errs, "could not reach a leader") {
		t.Errorf("exit code %d, %s", r.Code, r.Errs)
	}
	s.whole(filepath.Join(s.dir, "alone"), false)
	s.powerCut(func() { harness.RemoveAll(t, record) })
	s.refused(s.save("unknown"), "unknown")
}
