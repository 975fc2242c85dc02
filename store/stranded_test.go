package store

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/orphaned"
)

func TestStrandedNotes(t *testing.T) {
	s, w, _ := newStore(t)
	kept := []string{"shop"}
	want := func(s *Store, when string, scopes []string) {
		t.Helper()
		notes, err := s.Stranded()
		if err != nil || len(notes) != len(scopes) || !slices.Equal(notes["entry a"].Scopes, scopes) {
			t.Errorf("%s: notes = %v, %v; want the scopes %q for entry a", when, notes, err, scopes)
		}
	}
	now, e := time.Now(), entryFor("a", "/a", "k8s:ns:shop")
	e = must[identity.Entry](t)(w.CreateEntry(t.Context(), now, e))
	e.Selectors = sel("k8s:ns:other")
	noting := orphaned.With(t.Context(), []orphaned.Note{
		{Record: "entry a", Scopes: []string{"shop"}}, {Record: "entry gone", Scopes: []string{"shop"}},
	})

	_, err := w.UpdateEntry(noting, now, e, e.Revision+1)
	wantErr(t, err, identity.ErrPrecondition)
	want(s, "after a refusal", nil)

	must[identity.Entry](t)(w.UpdateEntry(noting, now, e, 0))
	want(s, "after the edit", kept)

	restored := openAt(t, stateDir(t))
	if err := restored.Restore(bytes.NewReader(snapshotOf(t, s))); err != nil {
		t.Fatal(err)
	}
	want(restored, "after a snapshot", kept)

	if err := w.DeleteEntry(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	want(s, "after the deletion", nil)
	checkConsistent(t, s)
}
