package audit

import (
	"bytes"
	"errors"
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
)

// withRemoval appends the record with which retention announces a deletion. It needs no key.
func withRemoval(all [][]byte, upTo string) [][]byte {
	last, _ := Parse(all[len(all)-1])
	prev, _ := parseHash(Hash(all[len(all)-1]))
	e := Event{
		Time: last.Time, Action: LogRemoved, Outcome: OK, Who: Who{Kind: "self"}, Details: Details{{"up_to", upTo}},
	}
	return append(slices.Clone(all), append(appendBody(appendPrefix(nil, last.Seq+1, &prev), "m1", &e, nil), '\n'))
}

func TestSlowRetentionHoldsUpNoRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := start(t, privateDir(t), func(c *Config) {
			c.MaxSize, c.KeepBytes, c.Deadline = MaxLine, 2*MaxLine, 2*time.Second
			c.remove = func(path string) error { time.Sleep(10 * time.Second); return os.Remove(path) }
			c.Doubt = func() bool { time.Sleep(3 * time.Second); return false } // part of choosing the files
		})
		for range 5 {
			record(t, l.Log, 300)
			time.Sleep(time.Second)
		}
		time.Sleep(10 * time.Minute)
		if err := l.stop(); err != nil {
			t.Fatal(err)
		}
		if r := must(VerifyDir(l.dir, VerifyConfig{}))(t); len(r.Faults) > 0 || r.First != r.Removed+1 || r.First == 1 {
			t.Errorf("%+v", r)
		}
	})
}

func TestRotationThatHangsIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var hangs atomic.Bool
		l := start(t, privateDir(t), func(c *Config) {
			c.MaxSize, c.Deadline = MaxLine, 2*time.Second
			c.open = func(path string, flag int) (disk, error) {
				if hangs.Load() {
					time.Sleep(time.Minute)
				}
				return openOS(path, flag)
			}
		})
		record(t, l.Log, 1)
		hangs.Store(true)
		for l.Record(t.Context(), Event{Action: IssueJWT, Outcome: OK, Reason: strings.Repeat("a", 200)}) == nil {
		}
		time.Sleep(time.Second)
		if err := l.Ready(); err == nil || !strings.Contains(err.Error(), "has been blocked") {
			t.Errorf("while a new file cannot be made: %v", err)
		}
		hangs.Store(false)
		time.Sleep(time.Minute)
		if err := l.Ready(); err != nil {
			t.Errorf("afterwards: %v", err)
		}
	})
}

// A file is closed when the clock is set back, and so gets a modification time by the new clock. Either may be wrong.
func TestRetentionAfterTheClockWasSetBack(t *testing.T) {
	const keep = 24 * time.Hour
	now := time.Now()
	for name, c := range map[string]struct {
		records, closed time.Time
		want            int
	}{
		"back to a wrong time":            {now.Add(-keep / 2), now.AddDate(-20, 0, 0), 0},
		"back to a wrong time, long ago":  {now.Add(-2 * keep), now.AddDate(-20, 0, 0), 1},
		"back to the true time":           {now.AddDate(20, 0, 0), now.Add(-keep / 2), 0},
		"back to the true time, long ago": {now.AddDate(20, 0, 0), now.Add(-2 * keep), 1},
	} {
		dir := privateDir(t)
		var l *running
		for _, clock := range []time.Time{c.records, c.closed} {
			l = start(t, dir, func(cfg *Config) {
				cfg.Now, cfg.Doubt = func() time.Time { return clock }, func() bool { return true }
			})
			if err := l.stop(); err != nil {
				t.Fatal(err)
			}
		}
		if err := os.Chtimes(filepath.Join(dir, fileName(1)), c.closed, c.closed); err != nil {
			t.Fatal(err)
		}

		if names, _ := l.files.expired(now, keep, func(int64) int64 { return 0 }); len(names) != c.want {
			t.Errorf("%s: retention deletes %v, want %d files", name, names, c.want)
		}
	}
}

// The zeros of the reserve are all the room that a full disk has, and beginning another file would give them up.
func TestReserveTakesRecordsOfAnyTime(t *testing.T) {
	s, _, err := openFiles(&Config{Dir: privateDir(t), MaxSize: MaxLine, Reserve: MaxLine})
	if err != nil {
		t.Fatal(err)
	}
	defer s.close()
	s.times.add(periodStart)
	if err := errors.Join(s.allocateReserve(), s.spendReserve(2)); err != nil {
		t.Fatal(err)
	}

	l := &Log{files: s, head: head{seq: 1}, cfg: Config{Log: slog.New(slog.DiscardHandler)}}
	l.leaveLaterFile(&timeRange{hourly(-2), hourly(-2)})
	if size := must(os.Stat(s.path(2)))(t).Size(); size != MaxLine {
		t.Errorf("the file has %d bytes, want the reserve's %d", size, MaxLine)
	}
}

// A gap cuts the records before it off from the next checkpoint. If retention excused it, they could be forged.
func TestRetentionHidesNoForgery(t *testing.T) {
	good, s := signedLog(t)
	all := withRemoval(good, "4")
	forged := [][]byte{all[0], all[1], bytes.Replace(all[2], []byte(`"ok"`), []byte(`"no"`), 1)}
	for name, tt := range map[string]struct {
		files  map[uint64][][]byte
		faults int
	}{
		"honest":                  {map[uint64][][]byte{5: all[4:]}, 0},
		"crash before deleting":   {map[uint64][][]byte{1: all[:4], 5: all[4:]}, 0},
		"forged":                  {map[uint64][][]byte{1: slices.Concat(forged, all[4:])}, 1},
		"forged in an old file":   {map[uint64][][]byte{1: forged, 5: all[4:]}, 1},
		"under a misleading name": {map[uint64][][]byte{5: forged, 6: all[4:]}, 1},
	} {
		dir := t.TempDir()
		for first, lines := range tt.files {
			if err := os.WriteFile(filepath.Join(dir, fileName(first)), bytes.Join(lines, nil), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		rep, err := VerifyDir(dir, VerifyConfig{Roots: s.roots})
		if err != nil || len(rep.Faults) != tt.faults ||
			tt.faults > 0 && (rep.Faults[0].Kind != Dropped || rep.Faults[0].Seq != 4) {
			t.Errorf("%s: %v, %v", name, rep.Faults, err)
		}
	}
}

// Retention deletes records 1 to 4 after the first two were read.
func TestRetentionWhileVerifying(t *testing.T) {
	good, s := signedLog(t)
	for _, tt := range []struct {
		upTo   string
		oldest uint64
		err    error
		faults int
	}{{"4", 5, nil, 0}, {"4", 1, nil, 1}, {"3", 5, nil, 1}, {"4", 5, io.ErrUnexpectedEOF, 1}} {
		v := NewVerifier(VerifyConfig{Roots: s.roots, Whole: true})
		read := bytes.Join(slices.Delete(withRemoval(good, tt.upTo), 2, 4), nil)
		if err := v.Read("log", bytes.NewReader(read)); err != nil {
			t.Fatal(err)
		}
		err := v.AllowRetention(func() (uint64, error) { return tt.oldest, tt.err })
		if rep := v.Done(); !errors.Is(err, tt.err) || len(rep.Faults) != tt.faults {
			t.Errorf("%+v: %v, %v", tt, rep.Faults, err)
		}
	}
}
