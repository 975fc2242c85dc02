package store

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
)

// table declares one kind of replicated record. The declaration provides the bucket, typed reads and writes, the
// record's place in snapshots, and its checks in Restore, Inspect and Rewrite. tableInfo, key and sample are required.
// The functions must be deterministic, because Apply runs them.
type table[T any] struct {
	tableInfo
	key    func(*T) string
	sample string // a valid record as JSON, with which TestEveryTable tests the table

	// These apply to the records of a snapshot. The declared put uses check and needs too; other commands check
	// their own data.
	check    func(*T) error          // the invariants that reads rely on
	needs    func(*T) uint32         // the level that the record's fields need
	revision func(*T) uint64         // the highest log index in the record
	count    func(*Summary, *T)      // adds the record to what Inspect reports
	reindex  func(*loader, *T) error // rebuilds the record's rows in the derived buckets
	// rewrite edits the record when a backup becomes a new cluster.
	rewrite func(r *T, now time.Time) (changed bool)

	// name is the record's name in commands, messages and additional data, so it never changes. stamp and sealed need
	// it, and they need a cached table.
	name string
	// stamp points to the record's revision, and replaces the revision function. It gives the table the commands
	// put_NAME and delete_NAME: see proposePut and proposeDelete.
	stamp func(*T) *uint64
	// sealed lists the fields that hold ciphertexts. The leader counts and reseals them, their data keys cannot be
	// dropped, and save refuses a ciphertext under a dropped key.
	sealed []sealedField[T]
	// sealedLevel introduced the sealed fields, if the table is older.
	sealedLevel uint32

	// notify tells watchers that the record with the key changed. A table that has it is cached: the view holds its
	// records, commands must change it by save and remove only, and reads use find and list.
	notify func(c *identity.Change, key string)
	// derive computes a value that is cached beside the record.
	derive func(*T) any
	// load adds a record to a new view, for a table that is not cached because it has its own indexes there.
	load func(*view, *T)
}

// tableInfo is the part of a declaration that is on disk, so it never changes.
type tableInfo struct {
	kind   kind
	bucket string
	level  uint32 // that introduced the table
	// strandedAs precedes a record's key in strandedTable. It is empty unless a scope can hold such records.
	strandedAs string
}

func (i *tableInfo) info() *tableInfo { return i }

func (i *tableInfo) in(t state) *bbolt.Bucket { return t.tx.Bucket([]byte(i.bucket)) }

// anyTable is a table for code that treats all record types alike.
type anyTable interface {
	info() *tableInfo
	parse(key string, value []byte) (anyRecord, error)
	fill(v *view, t state) error
	updateView(v *view, row cachedRow, c *identity.Change)
	handler(typ string) (handler, bool)
	storedRevision(t state, key string) (uint64, error)
	sealedValues(v *view, td spiffeid.TrustDomain) []identity.SealedValue
	checkNotSealedUnder(t state, terms []uint32) error
}

// tableOf returns nil for an unknown kind.
func tableOf(k kind) anyTable {
	for _, tb := range tables {
		if tb.info().kind == k {
			return tb
		}
	}
	return nil
}

func (tb *table[T]) has(t state, key string) bool { return tb.in(t).Get([]byte(key)) != nil }

// get returns nil when there is no such key.
func (tb *table[T]) get(t state, key string) (*T, error) {
	raw := tb.in(t).Get([]byte(key))
	if raw == nil {
		return nil, nil
	}
	return tb.decode([]byte(key), raw)
}

// each decodes the table in key order.
func (tb *table[T]) each(t state, f func(*T)) error {
	return tb.in(t).ForEach(func(key, raw []byte) error {
		r, err := tb.decode(key, raw)
		if err == nil {
			f(r)
		}
		return err
	})
}

func (tb *table[T]) all(t state) (out []*T, err error) {
	err = tb.each(t, func(r *T) { out = append(out, r) })
	return out, err
}

func (tb *table[T]) decode(key, raw []byte) (*T, error) {
	r := new(T)
	if err := decodeStrict(raw, r); err != nil {
		return nil, fmt.Errorf("reading %s %q: %w", tb.bucket, key, err)
	}
	return r, nil
}

// put writes a record to the file only. The command must tell the view.
func (tb *table[T]) put(a *applier, r *T) error {
	raw, err := json.Marshal(r)
	if err != nil { // only a time outside the years 0 to 9999 fails
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	bucket, key := tb.in(a.state), []byte(tb.key(r))
	a.sum.replace(tb.kind, key, bucket.Get(key), raw)
	return bucket.Put(key, raw)
}

// delete removes a record from the file only. The command must tell the view.
func (tb *table[T]) delete(a *applier, key string) error {
	if tb.strandedAs != "" && strandedTable.has(a.state, tb.strandedAs+key) {
		if err := strandedTable.delete(a, tb.strandedAs+key); err != nil {
			return err
		}
	}
	bucket := tb.in(a.state)
	a.sum.replace(tb.kind, []byte(key), bucket.Get([]byte(key)), nil)
	return bucket.Delete([]byte(key))
}

// revisionOf returns the highest log index in the record, or 0 if it has none.
func (tb *table[T]) revisionOf(r *T) uint64 {
	switch {
	case tb.stamp != nil:
		return *tb.stamp(r)
	case tb.revision != nil:
		return tb.revision(r)
	}
	return 0
}

// cachedRow is a record of a cached table in the view.
type cachedRow struct {
	key     string
	record  any // *T
	derived any // see table.derive
}

func (tb *table[T]) newRow(r *T) cachedRow {
	row := cachedRow{key: tb.key(r), record: r}
	if tb.derive != nil {
		row.derived = tb.derive(r)
	}
	return row
}

func (tb *table[T]) search(v *view, key string) (int, bool) {
	return slices.BinarySearchFunc(v.cached[tb.kind], key, func(r cachedRow, key string) int {
		return strings.Compare(r.key, key)
	})
}

// fill adds the table's records to a new view.
func (tb *table[T]) fill(v *view, t state) error {
	if tb.notify == nil && tb.load == nil {
		return nil
	}
	return tb.each(t, func(r *T) {
		if tb.notify != nil {
			v.cached[tb.kind] = append(v.cached[tb.kind], tb.newRow(r))
		} else {
			tb.load(v, r)
		}
	})
}

// save writes a record of a cached table. Reads and watchers see it once the batch is committed.
// It may refuse a sealed field, so a command that writes anything before must call checkSealed first.
func (tb *table[T]) save(a *applier, r *T) error {
	for _, f := range tb.sealed {
		if err := a.checkSealed(*f.value(r)); err != nil {
			return err
		}
	}
	if err := tb.put(a, r); err != nil {
		return err
	}
	stored, err := tb.get(a.state, tb.key(r)) // so the view holds exactly what a restart would load
	if err != nil {
		return err
	}
	a.changed(change{cached: tb.kind, row: tb.newRow(stored)})
	return nil
}

// remove deletes a record of a cached table. Reads and watchers see that once the batch is committed.
func (tb *table[T]) remove(a *applier, key string) error {
	if err := tb.delete(a, key); err != nil {
		return err
	}
	a.changed(change{cached: tb.kind, row: cachedRow{key: key}})
	return nil
}

// updateView applies a committed save or remove, and fills in what watchers hear. The caller holds Store.mu.
func (tb *table[T]) updateView(v *view, row cachedRow, c *identity.Change) {
	rows := v.cached[tb.kind]
	switch i, found := tb.search(v, row.key); {
	case row.record != nil && found:
		rows[i] = row
	case row.record != nil:
		v.cached[tb.kind] = slices.Insert(rows, i, row)
	case found:
		v.cached[tb.kind] = slices.Delete(rows, i, i+1)
	}
	tb.notify(c, row.key)
}

// find returns a cached record and its derived value; nil if there is none. The caller holds Store.mu.
func (tb *table[T]) find(v *view, key string) (r *T, derived any) {
	i, ok := tb.search(v, key)
	if !ok {
		return nil, nil
	}
	row := v.cached[tb.kind][i]
	return row.record.(*T), row.derived
}

// list returns the cached records in key order. The caller holds Store.mu.
func (tb *table[T]) list(v *view) []T {
	out := make([]T, len(v.cached[tb.kind]))
	for i, row := range v.cached[tb.kind] {
		out[i] = *row.record.(*T)
	}
	return out
}

// read is find for a caller that does not hold Store.mu.
func (tb *table[T]) read(s *Store, key string) (*T, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	r, _ := tb.find(s.view, key)
	return r, r != nil
}

// readAll is list for a caller that does not hold Store.mu.
func (tb *table[T]) readAll(s *Store) []T {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return tb.list(s.view)
}

// anyRecord is a record of a snapshot, bound to the functions that its table declares.
type anyRecord interface {
	value() any // a pointer to the record
	level() uint32
	summarize(*Summary) (revision uint64)
	reindex(*loader) error
	// rewrite returns the record's bytes for a restored cluster: the given ones unless the record changes.
	rewrite(value []byte, now time.Time) ([]byte, error)
}

type parsed[T any] struct {
	tb     *table[T]
	record *T
}

// parse decodes and checks a record of a snapshot.
func (tb *table[T]) parse(key string, value []byte) (anyRecord, error) {
	r := new(T)
	err := decodeStrict(value, r)
	if err == nil && tb.check != nil {
		err = tb.check(r)
	}
	if err != nil {
		return nil, err
	}
	if own := tb.key(r); own != key {
		return nil, fmt.Errorf("the stored data is corrupt (record %q is stored under the wrong key %q)", own, key)
	}
	return parsed[T]{tb, r}, nil
}

func (p parsed[T]) value() any { return p.record }

func (p parsed[T]) level() uint32 {
	if p.tb.needs == nil {
		return p.tb.level
	}
	return max(p.tb.level, p.tb.needs(p.record))
}

func (p parsed[T]) summarize(s *Summary) (revision uint64) {
	if p.tb.count != nil {
		p.tb.count(s, p.record)
	}
	return p.tb.revisionOf(p.record)
}

func (p parsed[T]) reindex(l *loader) error {
	if p.tb.reindex == nil {
		return nil
	}
	return p.tb.reindex(l, p.record)
}

func (p parsed[T]) rewrite(value []byte, now time.Time) ([]byte, error) {
	if p.tb.rewrite == nil || !p.tb.rewrite(p.record, now) {
		return value, nil
	}
	return json.Marshal(p.record)
}
