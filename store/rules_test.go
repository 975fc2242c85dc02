package store

import (
	"testing"

	"countersign.io/countersign/identity"
)

// The index that finds duplicates lives only in memory, so Open must rebuild it.
func TestDuplicateEntryIsRejectedAfterARestart(t *testing.T) {
	dir, _ := closed(t) // with entry a
	s := openAt(t, dir)
	w := s.Writer(&directLog{s: s, index: s.applied})

	_, err := w.CreateEntry(t.Context(), now, entryFor("b", "/a", "k8s:ns:x"))
	wantErr(t, err, identity.ErrExists, "entry a")
	must[identity.Entry](t)(w.CreateEntry(t.Context(), now, entryFor("b", "/b", "k8s:ns:x")))
}
