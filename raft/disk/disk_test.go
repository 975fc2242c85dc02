package disk

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/durable"
)

func contains(err error, s string) bool { return err != nil && strings.Contains(err.Error(), s) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func voter(id hraft.ServerID) hraft.Configuration {
	return hraft.Configuration{Servers: []hraft.Server{{ID: id, Address: "a:1"}}}
}

// writeFolder writes a folder of member m1 with the entries first to last and a snapshot at each given index.
func writeFolder(t *testing.T, first, last uint64, snapshots ...uint64) (dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "raft")
	f, err := Open(dir, "m1", hclog.NewNullLogger())
	must(t, err)
	var entries []*hraft.Log
	for i := first; i <= last; i++ {
		entries = append(entries, &hraft.Log{Index: i, Term: 2})
	}
	must(t, f.Log.StoreLogs(entries))
	_, transport := hraft.NewInmemTransport("")
	for _, index := range snapshots {
		sink, err := f.Snapshots.Create(hraft.SnapshotVersionMax, index, 2, voter("m1"), 1, transport)
		must(t, err)
		_, err = io.WriteString(sink, "state")
		must(t, errors.Join(err, sink.Close()))
	}
	must(t, f.Close())
	return dir
}

// TestCheckStart covers each row of the table at CheckStart, and the fallback to an older snapshot.
func TestCheckStart(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		applied, first uint64 // the log ends at entry 9
		snapshots      []uint64
		damage         string // a file of the snapshot at entry 6
		restore        bool
		refusal        string
	}{
		"only a log":              {0, 1, nil, "", false, ""},
		"empty machine":           {0, 7, []uint64{6}, "", true, ""},
		"machine behind":          {5, 7, []uint64{6}, "", true, ""},
		"machine at the snapshot": {6, 7, []uint64{6}, "", false, ""},
		"machine ahead":           {10, 7, []uint64{6}, "", false, "member has applied entry 10"},
		"gap":                     {9, 8, []uint64{6}, "", false, "entries are missing"},
		"older snapshot":          {0, 4, []uint64{3, 6}, "state.bin", true, ""},
		"older snapshot, gap":     {0, 5, []uint64{3, 6}, "state.bin", false, "entries are missing"},
		"damaged state":           {0, 7, []uint64{6}, "state.bin", false, "CRC mismatch"},
		"damaged checksum":        {0, 7, []uint64{6}, "meta.sum", false, "no snapshot can be read"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := writeFolder(t, tc.first, 9, tc.snapshots...)
			if tc.damage != "" {
				files, err := filepath.Glob(filepath.Join(dir, "snapshots", "2-6-*", tc.damage))
				must(t, err)
				must(t, os.WriteFile(files[0], []byte("other"), 0o600))
			}
			f, err := Open(dir, "m1", hclog.NewNullLogger())
			must(t, err)
			defer f.Close()
			restore, err := f.CheckStart(tc.applied)
			if tc.refusal == "" && (err != nil || restore != tc.restore) {
				t.Errorf("restore: %v, %v", restore, err)
			}
			if tc.refusal != "" && (!errors.Is(err, ErrCorrupt) || !contains(err, tc.refusal)) {
				t.Errorf("%v, want %q", err, tc.refusal)
			}
			damage, err := f.Snapshots.VerifyAll()
			if err != nil || errors.Is(damage, ErrCorrupt) != (tc.damage != "") {
				t.Errorf("damage: %v, %v", damage, err)
			}
		})
	}
}

// TestLock checks that an open folder cannot be opened again, and that a failed Open releases the lock.
func TestLock(t *testing.T) {
	t.Parallel()
	dir := writeFolder(t, 1, 1)
	if _, err := Open(dir, "m2", hclog.NewNullLogger()); !errors.Is(err, ErrForeign) {
		t.Errorf("as another member: %v", err)
	}
	f, err := Open(dir, "m1", hclog.NewNullLogger())
	must(t, err)
	if _, err := OpenOffline(dir, "m1"); !errors.Is(err, durable.ErrLocked) {
		t.Errorf("while it is open: %v", err)
	}
	must(t, f.Close())
	if err := CheckVacant(dir); !errors.Is(err, fs.ErrExist) {
		t.Errorf("after it is closed: %v", err)
	}
}

// TestForceConfiguration checks that the configuration and its term are in effect at once and after reopening.
func TestForceConfiguration(t *testing.T) {
	t.Parallel()
	dir := writeFolder(t, 4, 9, 6)
	want := Summary{Configuration: voter("new"), Last: 10, Term: 5, Snapshot: 6}
	for _, write := range []bool{true, false} {
		f, err := OpenOffline(dir, "m1")
		must(t, err)
		if write {
			data := hraft.EncodeConfiguration(want.Configuration)
			must(t, f.Log.ForceConfiguration(&hraft.Log{Index: 10, Term: 5, Type: hraft.LogConfiguration, Data: data}))
		}
		if got, err := f.Summarize(); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%+v, %v", got, err)
		}
		if term, err := f.Log.CurrentTerm(); err != nil || term != 5 {
			t.Errorf("term %d, %v", term, err)
		}
		must(t, f.Close())
	}
}
