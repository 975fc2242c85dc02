package state

import (
	"os"
	"testing"

	"countersign.io/countersign/internal/epoch"
)

func TestPositionFile(t *testing.T) {
	s, dir := unsavedStore(t)
	restored := func(sequence uint64) epoch.Position {
		next := storeIn(dir, nil, nil)
		next.restorePosition(sequence)
		return next.Position()
	}
	want := epoch.Position{Sequence: 7, Revision: 42}
	for _, p := range []epoch.Position{{Sequence: 6, Revision: 99}, want, {Sequence: 7, Revision: 41}, {Revision: 99}} {
		s.SawPosition(p)
	}
	s.Flush()
	sample := must(os.ReadFile("testdata/position.json"))
	if got := must(os.ReadFile(dir.positionPath())); string(got)+"\n" != string(sample) || restored(7) != want {
		t.Errorf("the file holds %s and gives %v, want %s", got, restored(7), sample)
	}
	if got := restored(8); got != (epoch.Position{Sequence: 8}) {
		t.Errorf("beside another bundle it gives %v, want only that bundle's sequence", got)
	}
	if err := os.WriteFile(dir.positionPath(), []byte(`{"version":2,"sequence":7,"revision":42}`), 0o600); err != nil {
		t.Fatal(err)
	}
	if got := restored(7); got != (epoch.Position{Sequence: 7}) {
		t.Errorf("a newer version gives %v, want only the bundle's sequence", got)
	}
}
