package backups

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/config"
	"countersign.io/countersign/server/cluster/backup"
)

// saved describes a file in a directory of backups.
type saved struct {
	name        string
	revision    uint64
	after       time.Duration
	unconfirmed bool
	trustDomain string // empty: example.org
	otherKey    bool
	truncated   bool
	directory   bool
}

func TestChoose(t *testing.T) {
	const day = 24 * time.Hour
	// A state from before feature level 6 has no cluster name, so only the headers decide.
	state, err := os.ReadFile("../../../store/testdata/level5/snapshot")
	if err != nil {
		t.Fatal(err)
	}
	key, ring := newKeys(t)
	otherKey, _ := newKeys(t)

	for what, c := range map[string]struct {
		files      []saved
		want, says string
		passedOver []PassedOver
	}{
		"the next day's": {
			files: []saved{{name: "a", revision: 10}, {name: "b", revision: 20, after: day}},
			want:  "b", passedOver: []PassedOver{{"a.backup", Superseded}},
		},
		"of the same state": {
			files: []saved{{name: "a", revision: 10, after: time.Hour}, {name: "b", revision: 10}},
			want:  "a", passedOver: []PassedOver{{"b.backup", Superseded}},
		},
		"a confirmed one of the same state": {
			files: []saved{{name: "a", revision: 10, after: day, unconfirmed: true}, {name: "b", revision: 10}},
			want:  "b", passedOver: []PassedOver{{"a.backup", Superseded}},
		},
		"clocks that differ a little": {
			files: []saved{{name: "a", revision: 10, after: time.Minute}, {name: "b", revision: 20}},
			want:  "b", passedOver: []PassedOver{{"a.backup", SavedLater}},
		},
		"one that was cut off": {
			files: []saved{{name: "a", revision: 10, after: day, unconfirmed: true}, {name: "b", revision: 20}},
			want:  "b", passedOver: []PassedOver{{"a.backup", SavedLater}},
		},
		"unfit ones": {
			files: []saved{
				{name: "a", revision: 10, otherKey: true},
				{name: "b", revision: 20},
				{name: "c", revision: 30, truncated: true},
				{name: "d", revision: 40, trustDomain: "other.org"},
				{name: "e.old", revision: 50},
				{name: ".f.backup.1.tmp", revision: 60},
			},
			want: "b",
			passedOver: []PassedOver{
				{"a.backup", OtherKey}, {"c.backup", Damaged}, {"d.backup", OtherTrustDomain}, {"e.old", OtherName},
			},
		},
		"a subdirectory, which may have newer ones": {
			files: []saved{{name: "a", revision: 10}, {name: "ca-2.example.org", directory: true}},
			want:  "a", passedOver: []PassedOver{{"ca-2.example.org/", OtherName}},
		},
		"the newest needs another key": { // its restore then says so, and nothing is lost unnoticed
			files: []saved{{name: "a", revision: 10}, {name: "b", revision: 20, otherKey: true}},
			want:  "b", passedOver: []PassedOver{{"a.backup", Superseded}},
		},
		"a cluster begun anew": {
			files: []saved{{name: "old", revision: 5000}, {name: "new", revision: 20, after: day}},
			says:  "two clusters",
		},
		"one that cannot be read": {
			files: []saved{{name: "a", revision: 10}, {name: "folder", directory: true}},
			says:  "folder.backup, which may be the newest",
		},
		"none": {files: []saved{{name: "a", revision: 10, truncated: true}}, says: "no intact backup"},
	} {
		t.Run(what, func(t *testing.T) {
			dir := t.TempDir()
			for _, f := range c.files {
				path := filepath.Join(dir, f.name)
				if !strings.Contains(f.name, ".") {
					path += backupSuffix
				}
				h := backup.Header{
					TrustDomain: cmp.Or(f.trustDomain, "example.org"), Member: "ca-0", Revision: f.revision,
					CreatedAt: time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC).Add(f.after), Confirmed: !f.unconfirmed,
				}
				kek := key
				if f.otherKey {
					kek = otherKey
				}
				var file bytes.Buffer
				err := backup.Save(t.Context(), &file, kek, h, ring, int64(len(state)), func(w io.Writer) error {
					_, err := w.Write(state)
					return err
				})
				if f.truncated {
					file.Truncate(file.Len() - 1)
				}
				if f.directory {
					err = cmp.Or(err, os.Mkdir(path, 0o700))
				} else {
					err = cmp.Or(err, os.WriteFile(path, file.Bytes(), 0o600))
				}
				if err != nil {
					t.Fatal(err)
				}
			}

			conf := &config.Server{TrustDomain: "example.org", Backup: config.Backup{Key: key.URI()}}
			got, err := Choose(t.Context(), conf, dir)
			if c.says != "" {
				if !strings.Contains(fmt.Sprint(err), c.says) {
					t.Errorf("Choose() = %+v, %v, want an error with %q", got, err, c.says)
				}
				return
			}
			if err != nil || got.Path != filepath.Join(dir, c.want+backupSuffix) ||
				!slices.Equal(got.PassedOver, c.passedOver) {
				t.Errorf("Choose() = %+v, %v, want %s and to pass over %v", got, err, c.want, c.passedOver)
			}
		})
	}
}

func TestExplainNamesAFewFilesForEachReason(t *testing.T) {
	c := Choice{PassedOver: []PassedOver{
		{"a", Superseded}, {"b", SavedLater}, {"c", Superseded}, {"d", Superseded}, {"e", Superseded},
	}}
	want := []string{
		"saved later, but with older data (1 file): b", "the same or older data (4 files): a, c, d and 1 more",
	}
	if got := c.Explain(); !slices.Equal(got, want) {
		t.Errorf("Explain() = %q, want %q", got, want)
	}
}

func TestLargeBackupsAreReadOnlyAtTheEndsOfEachSeries(t *testing.T) {
	for size, want := range map[int64][]uint64{
		1 << 20: {10, 20, 30, 1, 2, 3, 15, 25, 35},
		1 << 30: {10, 30, 1, 3, 15, 35},
	} {
		var all []*candidate
		for i, revision := range []uint64{10, 20, 30, 1, 2, 3, 15, 25, 35} {
			all = append(all, &candidate{Header: backup.Header{
				Member: fmt.Sprint("ca-", i/6), Revision: revision, Size: size, CreatedAt: time.Unix(int64(i), 0),
			}})
		}
		slices.SortFunc(all, newestDataFirst)

		var got []uint64
		for _, b := range worthReading(all) {
			got = append(got, b.Revision)
		}
		if !slices.Equal(got, want) {
			t.Errorf("of backups with %d bytes it reads revisions %v, want %v", size, got, want)
		}
	}
}
