package store

import (
	"bytes"
	"errors"
	"reflect"
	"testing"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

// samples has one valid record for each table, as JSON.
var samples = map[kind]string{
	kindEntry:       `{"created":1,"id":"a","selectors":["k8s:ns:x"],"spiffe_id":"spiffe://example.org/a"}`,
	kindKubeCluster: `{"name":"c"}`,
	kindJoinToken:   `{"id":"t","hash":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="}`,
	kindAgent:       `{"id":"a","kind":"kube"}`,
	kindAuthority:   `{"id":"a","kind":"jwt","state":"active"}`,
	kindMember:      `{"id":"m","address":"h:1"}`,
	kindCluster:     `{"level":2}`,
	kindSealTerm:    `{"number":1,"key_id":"AAAAAAAAAAAAAAAAAAAAAA==","state":"active"}`,
	kindForeign:     `{"source":"upstream"}`,
	kindRotation:    `{"kind":"x509","phase":"prepare"}`,
	kindFederation:  `{"trust_domain":"partner.org","bundle":{"sequence":1}}`,
}

// TestEveryTable takes a record of each table through the file, a snapshot and, if it is cached, reads and a watch.
func TestEveryTable(t *testing.T) {
	buckets := map[string]bool{bucketMeta: true, bucketRules: true, bucketTokenIDs: true, bucketExpiry: true}
	for i, tb := range tables {
		info := tb.info()
		if info.kind != kind(i+1) || buckets[info.bucket] || info.level < 1 || info.level > Level {
			t.Errorf("table %d is %+v: want the next kind, its own bucket and a known level", i+1, info)
		}
		buckets[info.bucket] = true
		t.Run(info.bucket, tb.(interface{ test(*testing.T) }).test)
	}
}

func (tb *table[T]) test(t *testing.T) {
	r := new(T)
	if err := decodeStrict([]byte(samples[tb.kind]), r); err != nil {
		t.Fatalf("the table needs a valid record in samples: %v", err)
	}
	key, cached := tb.key(r), tb.notify != nil
	s, w, _ := newStore(t)
	if err := w.SetLevel(t.Context(), Level); err != nil {
		t.Fatal(err)
	}
	write := func(s *Store, f func(*applier) error) {
		t.Helper()
		a, watch := &applier{}, &watcher{}
		if err := s.db.Update(func(tx *bbolt.Tx) error { a.tx = tx; return f(a) }); err != nil {
			t.Fatal(err)
		}
		s.watchers[watch] = struct{}{}
		s.publish(a.changes, s.Revision())
		if cached && (len(watch.pending) != 1 || watch.pending[0] == identity.Change{}) {
			t.Errorf("a watcher hears %+v", watch.pending)
		}
	}
	holds := func(s *Store, want ...*T) {
		t.Helper()
		tx := must[*bbolt.Tx](t)(s.db.Begin(false))
		defer tx.Rollback()
		if got, err := tb.all(state{tx}); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("the file holds %+v, %v", values(got), err)
		}
		found, _ := tb.find(s.view, key)
		if got := tb.list(s.view); cached && (!same(got, values(want)) || (found == nil) != (want == nil)) {
			t.Errorf("reads list %+v and find %+v", got, found)
		}
	}

	write(s, func(a *applier) error {
		if cached {
			return errors.Join(tb.save(a, r), tb.save(a, r)) // the second replaces the first
		}
		return tb.put(a.state, r)
	})
	holds(s, r)

	snap, restored := snapshotOf(t, s), openAt(t, stateDir(t))
	must[Summary](t)(Inspect(bytes.NewReader(snap)))
	if err := restored.Restore(bytes.NewReader(snap)); err != nil {
		t.Fatal(err)
	}
	holds(restored, r)
	checkConsistent(t, restored)
	if _, err := tb.parse(key+"x", []byte(samples[tb.kind])); err == nil {
		t.Error("the record is accepted under another key")
	}

	write(restored, func(a *applier) error {
		if cached {
			return tb.remove(a, key)
		}
		return tb.delete(a.state, key)
	})
	holds(restored)
}
