package store

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
)

func (s *Store) flush() {
	s.applying.Lock()
	defer s.applying.Unlock()
	_ = s.commitHeld() // a failure stops the store
}

// createEntries applies one batch for each ID.
func createEntries(t *testing.T, s *Store, ids ...string) {
	t.Helper()
	w := s.Writer(&directLog{s: s, index: s.Revision()})
	for _, id := range ids {
		must[identity.Entry](t)(w.CreateEntry(t.Context(), now, entryFor(id, "/"+id, "k8s:ns:x")))
	}
}

func TestPagesHaveHeldEntries(t *testing.T) {
	s := openAt(t, stateDir(t))
	createEntries(t, s, "b", "c", "f")
	s.flush()
	createEntries(t, s, "g", "a", "e", "d")
	w := s.Writer(&directLog{s: s, index: s.Revision()})
	must[identity.Entry](t)(w.UpdateEntry(t.Context(), now, entryFor("c", "/other", "k8s:ns:x"), 0))
	want := []string{"a", "b", "c", "d", "e", "f", "g"}
	for limit := 1; limit <= len(want)+1; limit++ {
		var got []string
		for after, more := "", true; more; more = after != "" {
			var page []*identity.Entry
			if page, after = s.Entries(after, limit); len(page) != min(limit, len(want)-len(got)) {
				t.Fatalf("a page of %d has %d after %v", limit, len(page), got)
			}
			for _, e := range page {
				got = append(got, e.ID)
			}
		}
		if !slices.Equal(got, want) || s.held.Load() == nil {
			t.Errorf("pages of %d have %v; held: %v", limit, got, s.held.Load())
		}
	}
}

func TestPagesHaveADefaultSize(t *testing.T) {
	s := filled(t)
	createEntries(t, s, "held")
	entries, _ := s.Entries("", 0)
	agents, _ := s.Agents("", 0)
	if c := s.Counts(); len(entries) != c.Entries || len(agents) != c.Agents || c.Agents == 0 {
		t.Errorf("%d entries and %d agents of %+v", len(entries), len(agents), c)
	}
}

func TestHeldEntriesAreKept(t *testing.T) {
	for name, after := range map[string]func(*testing.T, *Store) *Store{
		"a snapshot": func(t *testing.T, s *Store) *Store {
			other := openAt(t, stateDir(t))
			createEntries(t, other, "replaced")
			noErr(t, other.Restore(bytes.NewReader(snapshotOf(t, s))))
			return other
		},
		"a clean stop": func(t *testing.T, s *Store) *Store {
			noErr(t, s.Close())
			return openAt(t, s.dir)
		},
		"a wipe": func(t *testing.T, s *Store) *Store {
			s.erased()
			noErr(t, s.wipe(t.Context()))
			return s
		},
		"an unknown command": func(t *testing.T, s *Store) *Store {
			s.ApplyBatch([]raft.Entry{{Index: 3, Data: []byte{commandVersion + 1}}})
			noErr(t, s.Close())
			return openAt(t, s.dir)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := openAt(t, stateDir(t))
			createEntries(t, s, "a", "b")
			s = after(t, s)
			if ids, _ := s.keys(kindEntry, "", 9); !slices.Equal(ids, []string{"a", "b"}) || s.Revision() != 2 {
				t.Errorf("the file has %v, at revision %d", ids, s.Revision())
			}
			checkConsistent(t, s)
		})
	}
}

// SweepDue reads the file.
func TestAnExpiryIsNotHeld(t *testing.T) {
	_, w, _ := newStore(t)
	e, later := entryFor("a", "/a", "k8s:ns:x"), now.Add(2*time.Hour)
	for _, expires := range []time.Time{{}, now.Add(time.Hour), {}} {
		if e.ExpiresAt = expires; w.store.Revision() == 0 {
			must[identity.Entry](t)(w.CreateEntry(t.Context(), now, e))
		} else {
			must[identity.Entry](t)(w.UpdateEntry(t.Context(), now, e, 0))
		}
		if due := w.SweepDue(later); due == expires.IsZero() {
			t.Errorf("with the expiry %v, a sweep is due: %v", expires, due)
		}
	}
}

func TestAHeldTransactionIsBounded(t *testing.T) {
	s := openAt(t, stateDir(t))
	for i := range maxHeld + 1 {
		createEntries(t, s, fmt.Sprint(i))
	}
	if h := s.held.Load(); h == nil || len(h.entries) != 1 {
		t.Errorf("held: %+v", h)
	}
}

// The view has entries that the file will never get, so the file must not be used again.
func TestAFailedCommitOfHeldEntriesStops(t *testing.T) {
	for name, commit := range map[string]func(*Store) error{
		"a snapshot": func(s *Store) error { _, err := s.Snapshot(); return err },
		"a stop":     (*Store).Close,
	} {
		s := openAt(t, stateDir(t))
		createEntries(t, s, "a")
		noErr(t, s.held.Load().tx.Rollback())
		if err := commit(s); err == nil || s.Err() == nil {
			t.Fatalf("%s says %v, and the store %v", name, err, s.Err())
		}
		if page, _ := s.Entries("", 0); len(page) != 1 {
			t.Errorf("after %s, the list has %d entries", name, len(page))
		}
		s.Close()
		if revision := openAt(t, s.dir).Revision(); revision != 0 {
			t.Errorf("after %s, the revision is %d", name, revision)
		}
	}
}
