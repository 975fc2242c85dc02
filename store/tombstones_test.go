package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"go.etcd.io/bbolt"
)

// A replica that has restored a snapshot has no cached count, and must drop the same tombstones at the same command.
func TestTombstonesAreCountedOnce(t *testing.T) {
	l := newRandomLog(t, rand.New(rand.NewPCG(1, 1)))
	for level := uint32(2); level <= level6; level++ {
		l.add(setLevel, setLevelData{level})
	}
	whole, other := openAt(t, stateDir(t)), openAt(t, stateDir(t))
	applied := 0
	destroy := func(from, to int, stores ...*Store) {
		for i := from; i < to; i++ {
			l.add(destroySecretCopies, destroyCopiesData{fmt.Sprint("gone/", i)})
		}
		for _, s := range stores {
			s.ApplyBatch(l.out[applied:])
		}
		applied = len(l.out)
	}
	expect := func(when string, s *Store, cached uint64, records int) {
		t.Helper()
		noErr(t, s.db.View(func(tx *bbolt.Tx) error {
			all, err := tombstoneTable.all(state{tx})
			if got := tombstoneTable.in(state{tx}).Sequence(); got != cached || len(all) != records {
				t.Errorf("%s: %d tombstones and a cached count of %d, want %d and %d", when, len(all), got, records,
					cached)
			}
			return err
		}))
	}
	destroy(0, 1000, whole)
	destroy(0, 10, whole)
	expect("after ten names were repeated", whole, 1000, 1000)
	noErr(t, other.Restore(bytes.NewReader(snapshotOf(t, whole))))
	expect("after a snapshot", other, 0, 1000)
	destroy(1000, maxTombstones-1, whole, other)
	expect("below the limit", other, maxTombstones-1, maxTombstones-1)
	destroy(maxTombstones-1, maxTombstones+1, whole, other)
	expect("beyond the limit", whole, keptTombstones+2, keptTombstones+2)
	if !bytes.Equal(snapshotOf(t, whole), snapshotOf(t, other)) {
		t.Error("the two stores have dropped different tombstones")
	}
}
