package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/bbolt"
)

// deletedScope names the records that deleted scopes of one name have left to no team. It gives nobody anything.
type deletedScope struct {
	Name     string   `json:"name"`
	Stranded []string `json:"stranded"`
	Revision uint64   `json:"revision"`
}

var deletedScopeTable = table[deletedScope]{
	tableInfo: tableInfo{kind: kindDeletedScope, bucket: "deleted_scopes", level: level6},
	key:       func(r *deletedScope) string { return r.Name },
	sample:    `{"name":"shop","stranded":["intention r"],"revision":1}`,
	revision:  func(r *deletedScope) uint64 { return r.Revision },
}

// StrandedByDeletion returns the names of the records that deleted scopes have stranded, by scope. Some may be gone.
func (s *Store) StrandedByDeletion() (map[string][]string, error) {
	all := map[string][]string{}
	err := s.db.View(func(tx *bbolt.Tx) error {
		return deletedScopeTable.each(state{tx}, func(r *deletedScope) { all[r.Name] = r.Stranded })
	})
	if err != nil {
		return nil, fmt.Errorf("reading the deleted scopes: %w", err)
	}
	return all, nil
}

type deleteScopeData struct {
	Name     string   `json:"name"`
	Stranded []string `json:"stranded,omitempty"`
	Settled  []string `json:"settled,omitempty"`
}

// DeleteScopeAndList is DeleteScope, and replaces the list of stranded records under the scope's name. It drops the
// lists of the settled scopes, whose records are gone.
func (w *Writer) DeleteScopeAndList(ctx context.Context, name string, stranded, settled []string) error {
	if err := w.needLevel(level6, "a list of stranded records"); err != nil {
		return err
	}
	return w.do(ctx, deleteScopeAndList, time.Time{}, deleteScopeData{name, stranded, settled})
}

func (a *applier) deleteScopeAndList(d *deleteScopeData) (any, error) {
	if _, err := a.deleteScope(&keyData{d.Name}); err != nil {
		return nil, err
	}
	for _, name := range append(slices.Clip(d.Settled), d.Name) {
		if !deletedScopeTable.has(a.state, name) {
			continue
		}
		if err := deletedScopeTable.delete(a, name); err != nil {
			return nil, err
		}
	}
	if len(d.Stranded) == 0 {
		return nil, nil
	}
	return nil, deletedScopeTable.put(a, &deletedScope{Name: d.Name, Stranded: d.Stranded, Revision: a.index})
}
