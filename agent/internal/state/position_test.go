package state

import (
	"context"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity/epoch"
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

func TestRevisionsShareAWrite(t *testing.T) {
	_, dir := unsavedStore(t)
	synctest.Test(t, func(t *testing.T) {
		s := storeIn(dir, nil, nil)
		var writes atomic.Int64
		write := dir.Write
		dir.Write = func(path string, data []byte, perm os.FileMode) error {
			writes.Add(1)
			return write(path, data, perm)
		}
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go s.Run(ctx)
		see := func(sequence, revision uint64) {
			s.SawPosition(epoch.Position{Sequence: sequence, Revision: revision})
			synctest.Wait()
		}
		expect := func(when string, want int64, sequence, revision uint64) {
			t.Helper()
			synctest.Wait()
			next := storeIn(dir, nil, nil)
			next.restorePosition(sequence)
			if got := next.Position(); writes.Load() != want || got.Revision != revision {
				t.Errorf("%s: %d writes and %v, want %d and revision %d", when, writes.Load(), got, want, revision)
			}
		}
		for revision := range uint64(100) {
			see(7, 1+revision)
		}
		expect("after a hundred revisions", 1, 7, 1)
		time.Sleep(PositionEvery)
		expect("after the pause", 2, 7, 100)
		see(8, 50)
		expect("after a new sequence", 3, 8, 50)
		time.Sleep(10 * PositionEvery)
		expect("at rest", 3, 8, 50)
		see(8, 51)
		see(8, 52)
		expect("after a rest", 4, 8, 51)
		s.SawPush(epoch.Position{Sequence: 8, Revision: 52})
		expect("after a push", 5, 8, 52)
		see(8, 53)
		stop()
		synctest.Wait()
		s.Flush()
		expect("after a stop", 6, 8, 53)
	})
}
