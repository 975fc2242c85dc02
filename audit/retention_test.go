package audit

import (
	"bytes"
	"errors"
	"io"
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
