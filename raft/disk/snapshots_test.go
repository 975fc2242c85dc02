package disk

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/go-hclog"
)

func TestRemoveDamagedLeavesOtherPeoplesFolders(t *testing.T) {
	dir := t.TempDir()
	stays := map[string]bool{"2-10-1700000000000": false, "2-10-1700000000000.bak": true, "lost+found": true}
	for name := range stays {
		if err := os.MkdirAll(filepath.Join(dir, "snapshots", name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	s, err := OpenSnapshots(dir, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	if err := s.RemoveDamaged(); err != nil {
		t.Fatal(err)
	}
	for name, want := range stays {
		if s.has(name) != want {
			t.Errorf("%s is there: %t", name, !want)
		}
	}
}
