package store

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/raft"
)

// createEntries applies one batch for each ID.
func createEntries(t *testing.T, s *Store, ids ...string) {
	t.Helper()
	w := s.Writer(&directLog{s: s, index: s.Revision()})
	for _, id := range ids {
		must[identity.Entry](t)(w.CreateEntry(t.Context(), now, entryFor(id, "/"+id, "k8s:ns:x")))
	}
}

func TestPagesAreInOrder(t *testing.T) {
	s := openAt(t, stateDir(t))
	createEntries(t, s, "b", "c", "f")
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
		if !slices.Equal(got, want) {
			t.Errorf("pages of %d have %v", limit, got)
		}
	}
}

func TestPagesHaveADefaultSize(t *testing.T) {
	s := filled(t)
	createEntries(t, s, "last")
	entries, _ := s.Entries("", 0)
	agents, _ := s.Agents("", 0)
	if c := s.Counts(); len(entries) != c.Entries || len(agents) != c.Agents || c.Agents == 0 {
		t.Errorf("%d entries and %d agents of %+v", len(entries), len(agents), c)
	}
}

func TestEntriesReachTheFile(t *testing.T) {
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
func TestAnUpdateChangesWhenASweepIsDue(t *testing.T) {
	_, w, _ := newStore(t)
	e, later := entryFor("a", "/a", "k8s:ns:x"), now.Add(2*time.Hour)
	for i, expires := range []time.Time{{}, now.Add(time.Hour), {}} {
		e.ExpiresAt = expires
		if i == 0 {
			must[identity.Entry](t)(w.CreateEntry(t.Context(), now, e))
		} else {
			must[identity.Entry](t)(w.UpdateEntry(t.Context(), now, e, 0))
		}
		if due := w.SweepDue(later); due == expires.IsZero() {
			t.Errorf("with the expiry %v, a sweep is due: %v", expires, due)
		}
	}
}
