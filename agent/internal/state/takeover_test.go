package state

import (
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/internal/durable"
)

type stateFiles = map[string]string

// dirWith returns a state directory that holds the files.
func dirWith(t *testing.T, files stateFiles) *Dir {
	t.Helper()
	d, err := OpenDir(filepath.Join(t.TempDir(), "state"), func(string) (bool, error) { return true, nil })
	if err != nil {
		t.Fatal(err)
	}

	for name, text := range files {
		path := filepath.Join(d.path, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), d.Write(path, []byte(text), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if files["agent.json"] == "old" {
		if err := os.Chtimes(d.OwnPath(), time.Time{}, time.Now().Add(-time.Hour)); err != nil {
			t.Fatal(err)
		}
	}
	return d
}

func wantFiles(t *testing.T, d *Dir, want stateFiles) {
	t.Helper()
	got := stateFiles{}
	err := eachFile(d.path, func(name string) error {
		data, err := durable.ReadPrivateFile(filepath.Join(d.path, name), maxStateFile)
		got[name] = string(data)
		return err
	})
	if err != nil || !maps.Equal(got, want) {
		t.Errorf("the directory has %v (%v), want %v", got, err, want)
	}
}

// moveOf returns the move from the socket's directory into d.
func moveOf(d, other *Dir) Move {
	return Move{From: other.path, Exposed: true, Mark: d.path + ".private"}
}

// wantMoved takes other over, and checks that nothing is left in its place or beside it.
func wantMoved(t *testing.T, d, other *Dir, want stateFiles) {
	t.Helper()
	if err := d.TakeOver(moveOf(d, other), slog.New(slog.DiscardHandler)); err != nil {
		t.Fatalf("taking the directory over: %v", err)
	}

	wantFiles(t, d, want)
	if left, err := os.ReadDir(filepath.Dir(other.path)); err != nil || len(left) > 0 {
		t.Errorf("%v (%v) is left in the earlier place, want nothing", left, err)
	}
}

var (
	olderState = stateFiles{"agent.json": "old", "svid/withdrawn.json": "old"}
	newerState = stateFiles{"agent.json": "new", "trust.json": "new", "svid/a.json": "new", "mesh/a.rules": "new"}
)

func TestTakeOver(t *testing.T) {
	for name, c := range map[string]struct{ own, other, want stateFiles }{
		"an upgrade":                            {nil, newerState, newerState},
		"an upgrade after a prepared rollback":  {olderState, newerState, newerState},
		"the other state is the older one":      {newerState, olderState, newerState},
		"after a rollback that could not serve": {olderState, stateFiles{"uses.json": "new"}, olderState},
	} {
		t.Run(name, func(t *testing.T) {
			d, other := dirWith(t, c.own), dirWith(t, c.other)
			wantMoved(t, d, other, c.want)
			wantMoved(t, d, other, c.want) // the next start
		})
	}
}

func TestPlantedStateIsDiscarded(t *testing.T) {
	for name, own := range map[string]stateFiles{"at a restart": olderState, "after a reboot": nil} {
		t.Run(name, func(t *testing.T) {
			d := dirWith(t, own)
			wantMoved(t, d, &Dir{path: filepath.Join(t.TempDir(), "none")}, own)

			wantMoved(t, d, dirWith(t, newerState), nil)
		})
	}
}

func TestStateReturnsFromTheDirectoryThatTheOperatorChose(t *testing.T) {
	private, exposed := dirWith(t, nil), dirWith(t, nil)
	wantMoved(t, private, dirWith(t, newerState), newerState)

	back := Move{From: private.path, Mark: moveOf(private, exposed).Mark}
	if err := exposed.TakeOver(back, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatalf("moving the state back: %v", err)
	}
	wantFiles(t, exposed, newerState)

	if err := durable.PrivateDir(private.path); err != nil {
		t.Fatal(err)
	}
	wantMoved(t, private, exposed, newerState)
}

func TestTakeOverIsInterrupted(t *testing.T) {
	for written := range len(newerState) {
		d, other := dirWith(t, olderState), dirWith(t, newerState)
		left := written
		d.Write = func(path string, data []byte, perm os.FileMode) error {
			if left == 0 {
				return errors.New("no space left")
			}
			left--
			return durable.WriteInMemory(path, data, perm)
		}
		if err := d.TakeOver(moveOf(d, other), slog.New(slog.DiscardHandler)); err == nil {
			t.Fatalf("the move succeeded although only %d files could be written", written)
		}
		wantFiles(t, other, newerState) // for a rollback

		d.Write = durable.WriteInMemory
		wantMoved(t, d, other, newerState)
	}

	// The copy is complete, and the retired directory is half deleted.
	d, other := dirWith(t, newerState), dirWith(t, stateFiles{"agent.json": "new"})
	if err := os.Rename(other.path, other.path+".moved"); err != nil {
		t.Fatal(err)
	}
	wantMoved(t, d, other, newerState)
}

func TestTakeOverRefuses(t *testing.T) {
	hold := func(d *Dir) error {
		lock, err := d.Lock()
		if err == nil {
			t.Cleanup(func() { lock.Close() })
		}
		return err
	}
	for name, spoil := range map[string]func(d, other *Dir) error{
		"an agent runs in the other directory": func(_, other *Dir) error { return hold(other) },
		"an agent runs in this directory":      func(d, _ *Dir) error { return hold(d) },
		"others can write it":                  func(_, other *Dir) error { return os.Chmod(other.path, fs.ModePerm) },
		"it is a link": func(_, other *Dir) error {
			return errors.Join(os.Rename(other.path, other.path+"2"), os.Symlink(other.path+"2", other.path))
		},
	} {
		d, other := dirWith(t, olderState), dirWith(t, newerState)
		if err := spoil(d, other); err != nil {
			t.Fatal(err)
		}

		if err := d.TakeOver(moveOf(d, other), slog.New(slog.DiscardHandler)); err == nil {
			t.Errorf("%s: the move succeeded, want an error", name)
		}
		wantFiles(t, d, olderState)
		wantFiles(t, other, newerState)
	}
}
