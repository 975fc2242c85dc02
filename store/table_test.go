package store

import (
	"bytes"
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

// toy is a record that exists only in tests. It has nothing but its declaration.
type toy struct {
	ID          string `json:"id"`
	SealedFront []byte `json:"front,omitempty"`
	SealedBack  []byte `json:"back,omitempty"`
	Revision    uint64 `json:"revision"`
}

var toyTable = table[toy]{
	tableInfo: tableInfo{kind: kind(len(tables) + 1), bucket: "toys", level: Level},
	key:       func(r *toy) string { return r.ID },
	sample:    `{"id":"a"}`,
	name:      "toy",
	stamp:     func(r *toy) *uint64 { return &r.Revision },
	notify:    func(c *identity.Change, _ string) { c.Reset = true },
	sealed: []sealedField[toy]{
		{"front", func(r *toy) *[]byte { return &r.SealedFront }},
		{"back", func(r *toy) *[]byte { return &r.SealedBack }},
	},
	check: func(r *toy) error {
		if r.ID == "bad" {
			return errors.New("a bad toy")
		}
		return nil
	},
}

// addToyTable adds toyTable to the schema until the test ends. The test must not be parallel.
func addToyTable(t *testing.T) {
	before := tables
	tables = append(slices.Clone(tables), &toyTable)
	t.Cleanup(func() { tables = before })
}

// TestEveryTable takes a record of each table through the file, a snapshot and, if it is cached, reads and a watch.
// It also tests the commands and the sealed fields that a table declares.
func TestEveryTable(t *testing.T) {
	addToyTable(t)
	buckets := map[string]bool{
		bucketMeta: true, bucketTokenIDs: true, bucketExpiry: true,
		"entries_by_rule": true, // older files may still have it
	}
	for i, tb := range tables {
		info := tb.info()
		if info.kind != kind(i+1) || buckets[info.bucket] || info.level < 1 || info.level > Level {
			t.Errorf("table %d is %+v: want the next kind, its own bucket and a known level", i+1, info)
		}
		buckets[info.bucket] = true
		t.Run(info.bucket, tb.(interface{ test(*testing.T) }).test)
	}
}

func (tb *table[T]) newSample(t *testing.T) *T {
	r := new(T)
	if err := decodeStrict([]byte(tb.sample), r); err != nil {
		t.Fatalf("the table needs a valid sample: %v", err)
	}
	return r
}

func (tb *table[T]) test(t *testing.T) {
	tb.testDeclaration(t)
	if tb.stamp != nil {
		t.Run("commands", tb.testCommands)
	}
	if len(tb.sealed) > 0 {
		t.Run("sealed", tb.testSealed)
	}
	r := tb.newSample(t)
	key, cached := tb.key(r), tb.notify != nil
	s, w, _ := newStoreAt(t, 1)
	if err := w.SetLevel(t.Context(), Level); err != nil {
		t.Fatal(err)
	}
	write := func(s *Store, f func(*applier) error) {
		t.Helper()
		a, watch := &applier{sum: s.view.sum}, &watcher{}
		if err := s.db.Update(func(tx *bbolt.Tx) error { a.tx = tx; return f(a) }); err != nil {
			t.Fatal(err)
		}
		s.watchers[watch] = struct{}{}
		s.publish(batch{changes: a.changes, applied: s.Revision(), sum: a.sum})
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
		return tb.put(a, r)
	})
	holds(s, r)

	snap, restored := snapshotOf(t, s), openAt(t, stateDir(t))
	must[Summary](t)(summaryOf(bytes.NewReader(snap)))
	if err := restored.Restore(bytes.NewReader(snap)); err != nil {
		t.Fatal(err)
	}
	holds(restored, r)
	checkConsistent(t, restored)
	if _, err := tb.parse(key+"x", []byte(tb.sample)); err == nil {
		t.Error("the record is accepted under another key")
	}

	write(restored, func(a *applier) error {
		if cached {
			return tb.remove(a, key)
		}
		return tb.delete(a, key)
	})
	holds(restored)
}

func (tb *table[T]) testDeclaration(t *testing.T) {
	r := tb.newSample(t)
	for _, field := range reflect.VisibleFields(reflect.TypeFor[T]()) {
		if !strings.HasPrefix(field.Name, "Sealed") {
			continue
		}
		value, ok := reflect.ValueOf(r).Elem().FieldByIndex(field.Index).Addr().Interface().(*[]byte)
		if ok && !slices.ContainsFunc(tb.sealed, func(f sealedField[T]) bool { return f.value(r) == value }) {
			t.Errorf("%s is missing from sealed, so its data key could be dropped", field.Name)
		}
	}
	if tb.kind == kindAuthority || tb.stamp == nil && len(tb.sealed) == 0 {
		return
	}
	if tb.name == "" || tb.notify == nil {
		t.Fatal("stamp and sealed need name and notify")
	}
	for _, typ := range []string{putPrefix + tb.name, deletePrefix + tb.name, resealPrefix + tb.name} {
		_, declared := tb.handler(typ)
		_, taken := handlers[typ]
		for _, other := range tables {
			_, has := other.handler(typ)
			taken = taken || has && other.info() != tb.info()
		}
		if declared && taken {
			t.Errorf("two commands are named %s", typ)
		}
	}
}

func (tb *table[T]) testCommands(t *testing.T) {
	s, w, l := newStoreAt(t, 1)
	ctx, r := t.Context(), tb.newSample(t)
	key := tb.key(r)
	put := func(replace bool, ifRevision uint64) error {
		_, err := tb.proposePut(ctx, w, *r, replace, ifRevision)
		return err
	}
	wantErr(t, put(false, 0), identity.ErrPrecondition, "level")
	wantErr(t, tb.proposeDelete(ctx, w, key), identity.ErrPrecondition, "level")
	if len(l.cmds) > 0 {
		t.Fatal("a command was proposed below its level")
	}
	noErr(t, w.SetLevel(ctx, Level))
	wantErr(t, put(true, 1), identity.ErrNotFound, key)
	noErr(t, put(false, 0))
	first := s.Revision()
	wantErr(t, put(false, 0), identity.ErrExists, key)
	noErr(t, put(true, first))
	wantErr(t, put(true, first), identity.ErrPrecondition, "revision")
	stored := must[T](t)(tb.proposePut(ctx, w, *r, true, 0))
	if got, _ := tb.read(s, key); !same(got, stored) || *tb.stamp(got) != s.Revision() {
		t.Errorf("put %+v at revision %d, and read %+v", stored, s.Revision(), got)
	}
	replica := openAt(t, stateDir(t))
	if replica.ApplyBatch(l.cmds); !bytes.Equal(snapshotOf(t, replica), snapshotOf(t, s)) {
		t.Error("the same log gives another state")
	}
	noErr(t, tb.proposeDelete(ctx, w, key))
	wantErr(t, tb.proposeDelete(ctx, w, key), identity.ErrNotFound, key)
	checkConsistent(t, s)
}

// testSealed moves the sample's sealed fields from data key 1 to data key 2, as the leader does.
func (tb *table[T]) testSealed(t *testing.T) {
	s, w, _ := newStore(t)
	ctx, r := t.Context(), tb.newSample(t)
	putMembers(t, w, "a")
	for _, n := range []uint32{1, 2} {
		noErr(t,
			errors.Join(w.PutSealTerm(ctx, now, n, keyID("k")), w.AckSealTerm(ctx, n, "a"), w.ActivateSealTerm(ctx, n)))
	}
	for _, f := range tb.sealed {
		*f.value(r) = sealedUnder(1)
	}
	noErr(t, s.db.Update(func(tx *bbolt.Tx) error { return tb.put(&applier{state: state{tx}}, r) }))
	noErr(t, s.Restore(bytes.NewReader(snapshotOf(t, s)))) // loads the record into the view
	all := s.SealedValues()
	if len(all) != len(tb.sealed) {
		t.Fatalf("%d sealed fields are listed as %+v", len(tb.sealed), all)
	}
	for _, v := range all {
		wantErr(t, w.DropSealTerms(ctx, 1), identity.ErrPrecondition, v.Field, v.Key, "data key 1")
		noErr(t, w.Reseal(ctx, v, sealedUnder(2)))
	}
	noErr(t, w.DropSealTerms(ctx, 1))
	for i, v := range s.SealedValues() {
		if !bytes.Equal(v.Ciphertext, sealedUnder(2)) || !bytes.Equal(v.AD, all[i].AD) {
			t.Errorf("%+v was resealed as %+v", all[i], v)
		}
		wantErr(t, w.Reseal(ctx, v, sealedUnder(1)), identity.ErrPrecondition, "data key 1")
		if w.Reseal(ctx, v, nil) == nil {
			t.Errorf("resealing erased the %s", v.Name)
		}
		noErr(t, w.Reseal(ctx, v, append(sealedUnder(2), 1)))
		wantErr(t, w.Reseal(ctx, v, sealedUnder(2)), identity.ErrPrecondition, "was changed by")
		v.Key += "x"
		wantErr(t, w.Reseal(ctx, v, sealedUnder(2)), identity.ErrNotFound)
	}
	checkConsistent(t, s)
}

// TestDeclaredCommandsRefuse checks that bad input is refused by Apply too, and does not stop the store.
func TestDeclaredCommandsRefuse(t *testing.T) {
	addToyTable(t)
	s, w, _ := newStore(t)
	ctx := t.Context()
	for _, id := range []string{"", "bad"} {
		wantErr(t, w.do(ctx, "put_toy", now, putData[toy]{Record: toy{ID: id}}), identity.ErrInvalid)
	}
	for _, record := range []string{"toy", "entry", ""} {
		wantErr(t, w.Reseal(ctx, identity.SealedValue{Record: record, Field: "side"}, sealedUnder(1)),
			identity.ErrInvalid)
	}
	wantErr(t, Check([]byte("\x01"+`{"type":"put_toy","data":{"record":{"newer":1}}}`)), errUnknownCommand)
	noErr(t, s.Err())
}

// TestSealedFormats pins the additional data, and the command by which the first release reseals an authority.
func TestSealedFormats(t *testing.T) {
	addToyTable(t)
	s, w, l := newStore(t)
	ctx := t.Context()
	must[identity.Authority](t)(w.CreateAuthority(ctx, authority(identity.AuthorityJWT, "k1")))
	must[toy](t)(toyTable.proposePut(ctx, w, toy{ID: "a", SealedBack: sealedUnder(1)}, false, 0))
	var got []string
	for _, v := range s.SealedValues() {
		got = append(got, v.Name, string(v.AD))
	}
	noErr(t, w.Reseal(ctx, s.SealedValues()[0], []byte("new")))
	got = append(got, string(l.cmds[len(l.cmds)-1].Data))
	want := []string{
		"key of jwt authority k1", "countersign/1|example.org|authority|jwt|k1",
		"back of toy a", "countersign/1|example.org|toy|back|a",
		"\x01" + `{"type":"reseal_authority","data":{"kind":"jwt","id":"k1","sealed_key":"bmV3","if_revision":2}}`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func noErr(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
