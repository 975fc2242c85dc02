package backups

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/store/seal"
)

// scheduled is a schedule whose time passes when it waits.
type scheduled struct {
	*Schedule
	dir    string
	clock  time.Time
	waits  []time.Duration
	left   int // how often it may wait
	fail   error
	record []string
}

func newScheduled(t *testing.T, times int) *scheduled {
	t.Helper()
	s := &scheduled{
		dir: filepath.Join(t.TempDir(), "backups"), clock: time.Date(2027, 1, 2, 3, 4, 5, 600, time.UTC), left: times,
	}
	s.Schedule = newSchedule(folder(s.dir), "ca-1", time.Hour, 3, func(_ context.Context, w io.Writer) error {
		if _, err := fmt.Fprintf(w, "backup of %s", s.clock); err != nil {
			return err
		}
		return s.fail
	}, func(file string, err error) { s.record = append(s.record, fmt.Sprint(filepath.Base(file), " ", err)) },
		slog.New(slog.DiscardHandler))
	s.now = func() time.Time { return s.clock }
	s.jitter = func(time.Duration) time.Duration { return 0 }
	s.sleep = func(_ context.Context, d time.Duration) bool {
		s.waits = append(s.waits, d)
		s.clock = s.clock.Add(d)
		s.left--
		return s.left >= 0
	}
	return s
}

func (s *scheduled) names(t *testing.T) (out []string) {
	t.Helper()
	list, err := os.ReadDir(s.dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range list {
		out = append(out, e.Name())
	}
	return out
}

func TestScheduleKeepsTheNewest(t *testing.T) {
	s := newScheduled(t, 5)
	if err := durable.PrivateDir(s.dir); err != nil {
		t.Fatal(err)
	}
	others := []string{
		"countersign-ca-1-20200101T000000Z.backup.old", "countersign-ca-1-x-20200101T000000Z.backup",
		"countersign-ca-2-20200101T000000Z.backup",
		"countersign-ca-1-20200101T000000Z.backup2", "countersign-ca-1-2020-01-01.backup", "notes",
		".countersign-ca-2-20200101T000000Z.backup.1.tmp",
	}
	for _, name := range append([]string{
		"countersign-ca-1-20200101T000000Z.backup", ".countersign-ca-1-20200101T000000Z.backup.123.tmp",
	}, others...) {
		if err := os.WriteFile(filepath.Join(s.dir, name), []byte("x"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	s.owner.Owned.Names = []string{"countersign-ca-1-20200101T000000Z.backup"}
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	want := append(others, "countersign-ca-1-20270102T050405Z.backup", "countersign-ca-1-20270102T060405Z.backup",
		"countersign-ca-1-20270102T070405Z.backup")
	slices.Sort(want)
	if got := s.names(t); !slices.Equal(got, want) {
		t.Errorf("the folder holds\n%s, want\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	// The oldest was overdue: the first came at once.
	if !slices.Equal(s.waits, []time.Duration{0, time.Hour, time.Hour, time.Hour, time.Hour, time.Hour}) {
		t.Errorf("it waited %v", s.waits)
	}
	if info, err := os.Stat(filepath.Join(s.dir, want[len(want)-2])); err != nil || info.Mode() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	if err := s.Health(); err != nil {
		t.Error(err)
	}
}

// A restart neither makes one more nor skips one.
func TestScheduleAfterARestart(t *testing.T) {
	for name, c := range map[string]struct {
		newest string
		want   time.Duration
	}{
		"none":              {"", 0},
		"a while ago":       {"countersign-ca-1-20270102T024405Z.backup", 40 * time.Minute},
		"long ago":          {"countersign-ca-1-20260102T024405Z.backup", 0},
		"in the future":     {"countersign-ca-1-20280102T024405Z.backup", time.Hour},
		"another member's":  {"countersign-ca-2-20270102T024405Z.backup", 0},
		"a triggered one":   {"countersign-ca-1-20270102T024405Z-keys.backup", 0},
		"an unfinished one": {".countersign-ca-1-20270102T024405Z.backup.1.tmp", 0},
	} {
		s := newScheduled(t, 0)
		if err := durable.PrivateDir(s.dir); err != nil {
			t.Fatal(err)
		}
		if c.newest != "" {
			s.owner.Owned.Names = []string{c.newest}
			if err := os.WriteFile(filepath.Join(s.dir, c.newest), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := s.Run(context.Background()); err != nil {
			t.Fatal(err)
		}
		if got := s.waits[0].Round(time.Second); got != c.want {
			t.Errorf("%s: it waits %v, want %v", name, got, c.want)
		}
	}
}

// newKeys are a backup key and a keyring, for backups.
func newKeys(t *testing.T) (seal.KEK, *seal.Keyring) {
	t.Helper()
	key, err := seal.OpenKEK(t.Context(), "file:"+filepath.Join(t.TempDir(), "kek"), seal.Options{})
	if err != nil {
		t.Fatal(err)
	}
	ring, err := seal.NewKeyring()
	if err != nil {
		t.Fatal(err)
	}
	return key, ring
}

// Unconfirmed backups never push out a confirmed one, whatever the clock says, and do not accumulate.
func TestScheduleKeepsConfirmed(t *testing.T) {
	key, ring := newKeys(t)
	for name, c := range map[string]struct {
		keep int
		// one after the other: "c" confirmed, "u" not, "+" and "-" the clock is set a year ahead or back, "d" the
		// newest is damaged, "<" the member's state is put back by four backups
		made  string
		files string // the remaining backups, in order of creation
	}{
		"confirmed ones":                  {2, "cccc", "cc"},
		"no leader for long":              {2, "ccuuuuuu", "ccu"},
		"no leader, and one is kept":      {1, "cuuu", "cu"},
		"a leader again":                  {2, "ccuuuc", "cc"},
		"never a leader":                  {3, "uuuuuu", "uuu"},
		"few were confirmed":              {4, "cuuuuu", "cuuu"},
		"a clock ahead for a while":       {2, "c+cc-ccc", "cc"},
		"a clock ahead, then no leader":   {2, "+cc-uuu", "ccu"},
		"a clock ahead without a leader":  {2, "cc+uu-uu", "ccu"},
		"a clock that has lost its time":  {2, "cc-ccc", "cc"},
		"a damaged one is none":           {2, "ccdc", "cc"},
		"a damaged one, and no leader":    {2, "ccduu", "cu"},
		"of a clock ahead, all are newer": {3, "+ccc-u", "cccu"},
		"a state of before":               {2, "ccccc<c", "ccc"},
		"a state of before, for long":     {2, "cccccc<cc", "cccc"},
		"a state of before, no leader":    {2, "cccccc<uu", "ccuu"},
		"it has caught up":                {2, "cccc<<cccccccc", "cc"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScheduled(t, 0)
			s.keep = c.keep
			kind := map[string]string{}
			var order []string
			revision := uint64(10)
			for _, what := range c.made {
				switch what {
				case '+':
					s.clock = s.clock.Add(365 * 24 * time.Hour)
					continue
				case '-':
					s.clock = s.clock.Add(-365 * 24 * time.Hour)
					continue
				case '<':
					revision -= 4
					continue
				case 'd':
					if err := os.Truncate(filepath.Join(s.dir, s.name(s.clock)), 300); err != nil {
						t.Fatal(err)
					}
					kind[s.name(s.clock)] = "d"
					continue
				}
				s.clock = s.clock.Add(time.Hour)
				revision++
				s.save = func(ctx context.Context, w io.Writer) error {
					h := backup.Header{
						TrustDomain: "example.org", Member: "ca-1", CreatedAt: s.clock, Revision: revision,
						Confirmed: what != 'u',
					}
					return backup.Save(ctx, w, key, h, ring, 0, func(io.Writer) error { return nil })
				}
				if err := s.attemptAt(context.Background(), s.clock); err != nil {
					t.Fatal(err)
				}
				kind[s.name(s.clock)], order = string(what), append(order, s.name(s.clock))
			}
			files, names := "", s.names(t)
			for _, n := range order {
				if slices.Contains(names, n) {
					files += kind[n]
				}
			}
			if files != c.files || !slices.Contains(names, s.name(s.clock)) {
				t.Errorf("there are %q (%v), want %q", files, names, c.files)
			}
		})
	}
}

func TestScheduleJitters(t *testing.T) {
	s := newSchedule(folder("/absent"), "ca-1", time.Hour, 3, nil, nil, slog.New(slog.DiscardHandler))
	seen := map[time.Duration]bool{}
	for range 20 {
		j := s.jitter(time.Minute)
		if j < 0 || j > time.Minute {
			t.Fatalf("jitter %v", j)
		}
		seen[j] = true
	}
	if len(seen) < 10 {
		t.Errorf("20 jitters took %d values", len(seen))
	}
}

// A failed backup keeps the earlier ones, leaves no partial file, shows in Health, and is retried.
func TestScheduleFails(t *testing.T) {
	s := newScheduled(t, 2)
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	before := s.names(t)
	s.left, s.waits, s.fail = 4, nil, fmt.Errorf("writing: %w", unix.ENOSPC)
	s.clock = s.clock.Add(time.Hour)
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	if after := s.names(t); !slices.Equal(before, after) {
		t.Errorf("%v became %v", before, after)
	}
	if err := s.Health(); !errors.Is(err, unix.ENOSPC) ||
		!strings.Contains(err.Error(), "the newest backup is from 2027-01-02T04:04:05Z") {
		t.Errorf("health: %v", err)
	}
	if len(s.record) != 6 || s.record[1] != before[1]+" <nil>" || !strings.Contains(s.record[5], "no space left") {
		t.Errorf("it told %v", s.record)
	}
	if !slices.Equal(s.waits[1:], []time.Duration{time.Minute, 2 * time.Minute, 4 * time.Minute, 5 * time.Minute}) {
		t.Errorf("it tried again after %v", s.waits)
	}
	s.left, s.fail = 1, nil
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	if err := s.Health(); err != nil {
		t.Errorf("after it went well: %v", err)
	}
	if n := len(s.names(t)); n != len(before)+1 {
		t.Errorf("%d backups after %d and one", n, len(before))
	}
}

func TestScheduleFolder(t *testing.T) {
	s := newScheduled(t, 1)
	s.dir = filepath.Join(t.TempDir(), "absent", "below")
	s.at = folder(s.dir)
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	if err := s.Health(); !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), "backup.dir") {
		t.Errorf("no folder above: %v", err)
	}
	s = newScheduled(t, 1)
	if err := os.Mkdir(s.dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	if err := s.Health(); !errors.Is(err, durable.ErrLoose) || len(s.names(t)) != 0 {
		t.Errorf("a folder that others may read: %v, %v", err, s.names(t))
	}
}

// The one just made is kept even if the clock has stepped back.
func TestScheduleClockStepsBack(t *testing.T) {
	s := newScheduled(t, 3)
	if err := s.Run(context.Background()); err != nil {
		t.Fatal(err)
	}
	s.clock = s.clock.Add(-24 * time.Hour)
	made := s.name(s.clock)
	if err := s.attemptAt(context.Background(), s.clock); err != nil {
		t.Fatal(err)
	}
	if got := s.names(t); len(got) != 3 || !slices.Contains(got, made) {
		t.Errorf("%v: want %s among them", got, made)
	}
}

// hungFile blocks writes until it is released.
type hungFile struct {
	File
	let     chan struct{}
	aborted chan struct{}
}

func (f hungFile) Write(p []byte) (int, error) { <-f.let; return len(p), nil }
func (f hungFile) Abort()                      { f.File.Abort(); close(f.aborted) }

// If the file system hangs, the schedule releases the state, reports the hang, and starts no second backup.
// On virtual time, a slow real disk cannot use up the limit before the file hangs.
func TestScheduleGivesUp(t *testing.T) { synctest.Test(t, testScheduleGivesUp) }

func testScheduleGivesUp(t *testing.T) {
	s := newScheduled(t, 0)
	s.limit, s.grace = 50*time.Millisecond, 10*time.Millisecond
	hung := hungFile{let: make(chan struct{}), aborted: make(chan struct{})}
	s.create = func(ctx context.Context, name string, replace bool) (File, error) {
		f, err := s.at.Create(ctx, name, replace)
		hung.File = f
		return hung, err
	}
	released, calls := 0, 0
	s.save = func(_ context.Context, w io.Writer) error {
		defer func() { released++ }()
		calls++
		for {
			if _, err := w.Write(make([]byte, 64<<10)); err != nil {
				return err
			}
		}
	}
	begun := s.clock
	err := s.attemptAt(context.Background(), begun)
	if err == nil || !strings.Contains(err.Error(), "no progress for 50ms") ||
		!strings.Contains(err.Error(), "is stuck") || released != 1 {
		t.Fatalf("%v, let go of %d", err, released)
	}
	s.clock = begun.Add(time.Hour)
	if err := s.Health(); err == nil || !strings.Contains(err.Error(), "running since 2027-01-02T03:04:05Z") {
		t.Errorf("health: %v", err)
	}
	if err := s.attemptAt(context.Background(), s.clock); err == nil ||
		!strings.Contains(err.Error(), "started at 2027-01-02T03:04:05Z is stuck") || calls != 1 {
		t.Errorf("another one: %v, after %d", err, calls)
	}
	close(hung.let)
	<-hung.aborted
	if got := s.names(t); len(got) != 0 {
		t.Errorf("it left %v", got)
	}
	s.save, s.create, s.limit = func(_ context.Context, w io.Writer) error {
		_, err := w.Write([]byte("whole"))
		return err
	}, s.at.Create, time.Minute
	for err = s.attemptAt(context.Background(), s.clock); err != nil &&
		strings.Contains(err.Error(), "is stuck"); err = s.attemptAt(context.Background(), s.clock) {
		time.Sleep(time.Millisecond) // until the old one has gone
	}
	if got := s.names(t); err != nil || len(got) != 1 {
		t.Errorf("afterwards: %v, %v", err, got)
	}
}

func TestScheduleEndsWithItsContext(t *testing.T) {
	s := newScheduled(t, 9)
	ctx, cancel := context.WithCancel(context.Background())
	s.save = func(context.Context, io.Writer) error { cancel(); return ctx.Err() }
	if err := s.Run(ctx); err != nil {
		t.Fatal(err)
	}
	if err := s.Health(); err != nil || len(s.names(t)) != 0 {
		t.Errorf("%v, %v", err, s.names(t))
	}
	done := make(chan bool)
	go func() { done <- retry.Sleep(ctx, time.Hour) }()
	if <-done {
		t.Error("it slept past its context")
	}
}

func newSchedule(at Location, member string, every time.Duration, keep int, save func(context.Context, io.Writer) error,
	record func(string, error), log *slog.Logger) *Schedule {
	return NewSchedule(ScheduleConfig{
		Location: at, Member: member, Every: every, Keep: keep, Save: save, Record: record, Log: log,
		Owner: Owner{SaveOwned: func(Owned) error { return nil }},
	})
}

// name returns the name of a scheduled backup.
func (s *Schedule) name(at time.Time) string { return s.backupAt(at, kindScheduled).name }

// attemptAt makes a scheduled backup.
func (s *Schedule) attemptAt(ctx context.Context, at time.Time) error {
	return s.attempt(ctx, s.backupAt(at, kindScheduled))
}

func TestRequiredBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var attempts atomic.Int32
		var failing atomic.Bool
		s := newSchedule(folder(filepath.Join(t.TempDir(), "b")), "ca-1", 24*time.Hour, 3,
			func(context.Context, io.Writer) error {
				if attempts.Add(1); failing.Load() {
					return errors.New("no room")
				}
				return nil
			}, func(string, error) {}, slog.New(slog.DiscardHandler))
		go s.Run(t.Context())
		for _, step := range []struct {
			what             string
			fails            bool
			wait             time.Duration
			require, covered uint64
			attempts         int32
		}{
			{"the first backup", false, time.Hour, 0, 0, 1},
			{"a revocation", false, 2 * time.Second, 7, 7, 2},
			{"the same one again", false, time.Hour, 7, 7, 2},
			{"a failure is not repeated at once", true, 10 * time.Second, 9, 7, 3},
			{"but later", false, time.Hour, 9, 9, 4},
		} {
			failing.Store(step.fails)
			s.Require(step.require)
			time.Sleep(step.wait)
			if attempts.Load() != step.attempts || s.Covered() != step.covered {
				t.Errorf("%s: %d attempts cover revision %d", step.what, attempts.Load(), s.Covered())
			}
		}
	})
}

func TestSlowBackupCompletes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScheduled(t, 0)
		s.save = func(_ context.Context, w io.Writer) error {
			for range 10 {
				time.Sleep(s.limit / 2)
				if _, err := w.Write([]byte("part")); err != nil {
					return err
				}
			}
			return nil
		}
		if err := s.attemptAt(t.Context(), s.clock); err != nil || len(s.names(t)) != 1 {
			t.Errorf("attempt = %v and leaves %v, want one backup", err, s.names(t))
		}
	})
}

func TestFindNewestFailsOnlyForABackupThatExisted(t *testing.T) {
	s := newScheduled(t, 2)
	if name, err := s.FindNewest(t.Context()); name != "" || err != nil {
		t.Fatalf("got %q (%v) before the first backup, want nothing", name, err)
	}
	if err := s.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	name, err := s.FindNewest(t.Context())
	if want := s.names(t)[1]; name != want || err != nil {
		t.Fatalf("got %q (%v), want %q", name, err, want)
	}

	if err := os.Remove(filepath.Join(s.dir, name)); err != nil {
		t.Fatal(err)
	}
	if _, err := s.FindNewest(t.Context()); !strings.Contains(fmt.Sprint(err), name) {
		t.Errorf("got %v after the backup was deleted, want an error that names it", err)
	}
}
