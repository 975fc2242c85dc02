package store

import (
	"fmt"
	"slices"
	"strings"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/store/orphaned"
)

// strandedTable has at most one note for each record. A command brings them (conditionalData), and table.delete
// removes each with its record.
var strandedTable = table[orphaned.Note]{
	tableInfo: tableInfo{kind: kindStranded, bucket: "stranded", level: level6},
	key:       func(r *orphaned.Note) string { return r.Record },
	sample:    `{"record":"intention r","scopes":["shop"],"revision":1}`,
	revision:  func(r *orphaned.Note) uint64 { return r.Revision },
}

// Stranded returns the notes of the records that have left their scopes, by record. Some may fit one again.
func (s *Store) Stranded() (map[string]orphaned.Note, error) {
	all := map[string]orphaned.Note{}
	err := s.db.View(func(tx *bbolt.Tx) error {
		return strandedTable.each(state{tx}, func(r *orphaned.Note) { all[r.Record] = *r })
	})
	if err != nil {
		return nil, fmt.Errorf("reading the orphaned records: %w", err)
	}
	return all, nil
}

// noteStranded refuses nothing, because the command has written already. It skips a record that is gone.
func (a *applier) noteStranded(notes []orphaned.Note) error {
	for _, n := range notes {
		if !a.canStrand(n.Record) {
			continue
		}
		old, err := strandedTable.get(a.state, n.Record)
		if err != nil {
			return err
		}
		if old != nil && old.Revision == a.index { // an earlier step has taken it from another scope
			n.Scopes = slices.Compact(slices.Sorted(slices.Values(slices.Concat(old.Scopes, n.Scopes))))
		}
		n.Revision = a.index
		if err := strandedTable.put(a, &n); err != nil {
			return err
		}
	}
	return nil
}

// canStrand reports whether a record exists, and is of a kind that a scope can hold.
func (a *applier) canStrand(record string) bool {
	return slices.ContainsFunc(tables, func(tb anyTable) bool {
		info := tb.info()
		key, ofTable := strings.CutPrefix(record, info.strandedAs)
		return info.strandedAs != "" && ofTable && info.in(a.state).Get([]byte(key)) != nil
	})
}
