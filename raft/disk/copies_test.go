package disk

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/go-hclog"
	hraft "github.com/hashicorp/raft"
)

func TestOtherPeoplesFoldersAmongSnapshots(t *testing.T) {
	const sound, early, damaged = "2-10-1700000000000", "2-11-5000", "2-9-50000"
	dir := t.TempDir()
	for name, index := range map[string]int{
		sound: 10, early: 11, sound + ".bak": 10, "old": 10, damaged: 0, "lost+found": 0, "2026-1-1": 0,
	} {
		path := filepath.Join(dir, "snapshots", name)
		if err := os.MkdirAll(path, 0o700); err != nil {
			t.Fatal(err)
		}
		if id := map[int]string{10: sound, 11: early}[index]; id != "" {
			meta := fmt.Appendf(nil, `{"Version":1,"ID":%q,"Term":2,"Index":%d}`, id, index)
			if err := os.WriteFile(filepath.Join(path, "meta.json"), meta, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	s, err := OpenSnapshots(dir, hclog.NewNullLogger())
	if err != nil {
		t.Fatal(err)
	}
	if list, err := s.List(); err != nil || len(list) != 2 || list[0].ID != early || list[1].ID != sound {
		t.Errorf("listed %v, %v", list, err)
	}
	if len(s.damaged) != 1 {
		t.Errorf("damage: %v", s.damage())
	}
	sink, err := s.Create(1, 12, 2, hraft.Configuration{}, 0, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(filepath.Join(s.path, "later"), os.DirFS(filepath.Join(s.path, early))); err != nil {
		t.Fatal(err)
	}
	if err := sink.Close(); err != nil || !s.has(early) {
		t.Fatalf("the snapshot to fall back on is gone: %v", err)
	}
	if aside, _ := filepath.Glob(filepath.Join(dir, "set-aside-*", "*", "meta.json")); len(aside) != 3 {
		t.Errorf("set aside: %q", aside)
	}
	if err := s.RemoveDamaged(); err != nil || s.has(damaged) {
		t.Errorf("the damaged one stays: %v", err)
	}
	if err := s.RemoveBefore(100); err != nil {
		t.Fatal(err)
	}
	if left, _ := os.ReadDir(s.path); len(left) != 2 || !s.has("lost+found") || !s.has("2026-1-1") {
		t.Errorf("left: %v", left)
	}
}
