package store

import (
	"path/filepath"
	"reflect"
	"testing"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/ruleindex"
)

// After a clean shutdown the release before finds the index of rules in the file, and this one rebuilds it in memory.
func TestRulesOutliveTheProcess(t *testing.T) {
	dir, _ := closed(t) // with entry a
	s := openAt(t, dir)
	w := s.Writer(&directLog{s: s, index: s.applied})
	_, err := w.CreateEntry(t.Context(), now, entryFor("b", "/a", "k8s:ns:x"))
	wantErr(t, err, identity.ErrExists, "entry a")
	b := must[identity.Entry](t)(w.CreateEntry(t.Context(), now, entryFor("b", "/b", "k8s:ns:x")))
	if err := w.DeleteEntry(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	db := must[*bbolt.DB](t)(bbolt.Open(filepath.Join(dir, dbFile), 0o600, nil))
	defer db.Close()
	got := map[string]string{}
	err = db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket([]byte(ruleindex.Bucket)).ForEach(func(k, v []byte) error {
			got[string(k)] = string(v)
			return nil
		})
	})
	const length = "\x00\x00\x00\x00\x00\x00\x00"
	key := hashOf(length + string(rune(len(b.SPIFFEID))) + b.SPIFFEID + length + "\x08k8s:ns:x")
	if want := map[string]string{string(key): "b"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("the bucket has %q, want %q: %v", got, want, err)
	}
}
