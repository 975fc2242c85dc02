package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/raft"
)

// randomLogs is how many logs TestSameLogSameBytes replays.
const randomLogs = 6

func seededLog(t *testing.T, seed uint64) []raft.Entry {
	return randomCommands(t, rand.New(rand.NewPCG(seed, 1)), 1500)
}

// The same log gives the same bytes and the same answers, however it is batched, snapshotted, restored and restarted
// on the way.
func TestSameLogSameBytes(t *testing.T) {
	for seed := range uint64(randomLogs) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			log, rnd := seededLog(t, seed), rand.New(rand.NewPCG(seed, 2))
			plain := openAt(t, stateDir(t))
			want := plain.ApplyBatch(log)
			checkConsistent(t, plain)

			dir := stateDir(t)
			s := openAt(t, dir)
			for at := 0; at < len(log); {
				n := min(1+rnd.IntN(100), len(log)-at)
				back := min(at, rnd.IntN(3)) // raft may tell again what was applied before a restart
				got := s.ApplyBatch(log[at-back : at+n])
				for i, res := range got {
					if i < back && res != nil {
						t.Fatalf("entry %d was applied twice", log[at-back+i].Index)
					}
					if i >= back && !bytes.Equal(res, want[at-back+i]) {
						t.Fatalf("entry %d: answers differ:\n%s\n%s", log[at-back+i].Index, res, want[at-back+i])
					}
				}
				at += n
				switch rnd.IntN(5) {
				case 0: // restart
					if err := s.Close(); err != nil {
						t.Fatal(err)
					}
					s = openAt(t, dir)
				case 1: // go on at another member, from a snapshot
					snap := snapshotOf(t, s)
					dir = stateDir(t)
					s = openAt(t, dir)
					if err := s.Restore(bytes.NewReader(snap)); err != nil {
						t.Fatal(err)
					}
					if again := snapshotOf(t, s); !bytes.Equal(again, snap) {
						t.Fatal("a restored store gives another snapshot")
					}
				}
				if index, err := s.AppliedIndex(); err != nil || index != log[at-1].Index {
					t.Fatalf("AppliedIndex is %d, %v; applied %d", index, err, log[at-1].Index)
				}
				checkConsistent(t, s)
			}
			if !bytes.Equal(snapshotOf(t, s), snapshotOf(t, plain)) {
				t.Fatal("snapshots differ")
			}
		})
	}
}

// The logs of TestSameLogSameBytes are useful only if every command sometimes takes effect in them and sometimes does
// not, and if every table gets records.
func TestRandomLogReachesEverything(t *testing.T) {
	effective, futile, filled := map[string]bool{}, map[string]bool{}, map[kind]bool{}
	for seed := range uint64(randomLogs) {
		s := openAt(t, stateDir(t))
		log := seededLog(t, seed)
		s.ApplyBatch(log[:1]) // an empty store has no digest
		for _, e := range log[1:] {
			typ, changed, _ := applyOne(t, s, e)
			effective[typ], futile[typ] = effective[typ] || changed, futile[typ] || !changed
		}
		noErr(t, s.db.View(func(tx *bbolt.Tx) error {
			for _, tb := range tables {
				if key, _ := tb.info().in(state{tx}).Cursor().First(); key != nil {
					filled[tb.info().kind] = true
				}
			}
			return nil
		}))
	}

	for typ := range generators() {
		if !effective[typ] {
			t.Errorf("no %s has changed the state: improve its generator, or raise its weight", typ)
		}
		if !futile[typ] && typ != seeAgents { // see_agents always records its time
			t.Errorf("every %s has changed the state: let its generator make bad data sometimes", typ)
		}
	}
	for _, tb := range tables {
		if !filled[tb.info().kind] {
			t.Errorf("no log ends with a record in the table %s", tb.info().bucket)
		}
	}
}
