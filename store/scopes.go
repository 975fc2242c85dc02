package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// maxScopes bounds what every member keeps in memory.
const maxScopes = 5000

var scopeTable = table[identity.Scope]{
	tableInfo: tableInfo{kind: kindScope, bucket: "scopes", level: level5},
	key:       func(r *identity.Scope) string { return r.Name },
	sample: `{"name":"shop","ids":["spiffe://example.org/ns/shop/*"],"selectors":["k8s:ns:shop"],` +
		`"secrets":["shop/"],"dns_names":["*.shop.example.org"],"managed_by":"git"}`,
	needs:    levelOfScope,
	revision: func(r *identity.Scope) uint64 { return r.Revision },
	notify:   func(c *identity.Change, name string) { c.Scope = name },
}

func levelOfScope(s *identity.Scope) uint32 {
	if slices.Contains(s.Selectors, identity.Or) {
		return level11
	}
	return level5
}

// Scope returns the scope with the name.
func (s *Store) Scope(name string) (*identity.Scope, bool) { return scopeTable.read(s, name) }

// Scopes returns all scopes, ordered by name.
func (s *Store) Scopes() []identity.Scope { return scopeTable.readAll(s) }

// CreateScope stores a scope that the caller has normalized. It returns ErrExists if a different one has the name.
func (w *Writer) CreateScope(ctx context.Context, s identity.Scope) (identity.Scope, error) {
	return w.putScope(ctx, putData[identity.Scope]{Record: s})
}

// UpdateScope replaces a scope. It returns ErrPrecondition if ifRevision is neither zero nor current.
func (w *Writer) UpdateScope(ctx context.Context, s identity.Scope, ifRevision uint64) (identity.Scope, error) {
	return w.putScope(ctx, putData[identity.Scope]{Record: s, Replace: true, IfRevision: ifRevision})
}

func (w *Writer) putScope(ctx context.Context, d putData[identity.Scope]) (identity.Scope, error) {
	if need := levelOfScope(&d.Record); need > level5 {
		if err := w.needLevel(need, "a scope with alternatives"); err != nil {
			return identity.Scope{}, err
		}
	}
	return propose[identity.Scope](ctx, w, putScope, time.Time{}, d)
}

// DeleteScope removes a scope, or returns ErrNotFound. The entries and role bindings that name it stay.
func (w *Writer) DeleteScope(ctx context.Context, name string) error {
	return w.do(ctx, deleteScope, time.Time{}, keyData{name})
}

func (a *applier) putScope(d *putData[identity.Scope]) (any, error) {
	s := d.Record
	if err := checkKey("scope name", s.Name); err != nil {
		return nil, err
	}
	old, err := scopeTable.get(a.state, s.Name)
	switch {
	case err != nil:
		return nil, err
	case old == nil && d.Replace:
		return nil, noScope(s.Name)
	case old == nil:
		return a.createScope(&s)
	case d.IfRevision != 0 && d.IfRevision != old.Revision:
		return nil, fmt.Errorf("%w: scope %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, s.Name, old.Revision, d.IfRevision)
	}
	s.Since, s.Revision = old.Since, old.Revision
	if same(&s, old) { // repeating a creation is no error
		return old, nil
	}
	if !d.Replace {
		return nil, fmt.Errorf(`%w: scope %s. Change it with "countersign scope update NAME", or choose another name`,
			identity.ErrExists, s.Name)
	}
	s.Revision = a.index
	return &s, scopeTable.save(a, &s)
}

func (a *applier) createScope(s *identity.Scope) (any, error) {
	count, c := 0, scopeTable.in(a.state).Cursor()
	for key, _ := c.First(); key != nil; key, _ = c.Next() {
		count++
	}
	if count >= maxScopes {
		return nil, fmt.Errorf("%w: the limit of %d scopes is reached. Delete a scope first",
			identity.ErrExhausted, count)
	}
	s.Since, s.Revision = a.index, a.index
	return s, scopeTable.save(a, s)
}

func (a *applier) deleteScope(d *keyData) (any, error) {
	if !scopeTable.has(a.state, d.Key) {
		return nil, noScope(d.Key)
	}
	return nil, scopeTable.remove(a, d.Key)
}

// checkRoleBegins refuses a role that begins with this command, in a scope that does not exist. It would never count.
func (a *applier) checkRoleBegins(scope string, since uint64) error {
	if scope == "" || since != a.index || scopeTable.has(a.state, scope) {
		return nil
	}
	return fmt.Errorf(`%w: scope %.100q does not exist. Create it first with "countersign scope create NAME"`,
		identity.ErrPrecondition, scope)
}

func noScope(name string) error {
	return fmt.Errorf("%w: scope %.100q. To list the scopes, run: `countersign scope list`", identity.ErrNotFound, name)
}
