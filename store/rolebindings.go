package store

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

var roleBindingTable = table[identity.RoleBinding]{
	tableInfo: tableInfo{kind: kindRoleBinding, bucket: "role_bindings", level: level4},
	key:       func(r *identity.RoleBinding) string { return r.Name },
	sample:    `{"name":"platform","provider":"company","group":"platform","role":"operator","managed_by":"git"}`,
	needs:     levelOfRoleBinding,
	revision:  func(r *identity.RoleBinding) uint64 { return r.Revision },
	notify:    func(c *identity.Change, name string) { c.RoleBinding = name },
}

const laterRoleBinding = "a role binding for a domain or an address, or in a scope,"

func levelOfRoleBinding(b *identity.RoleBinding) uint32 {
	if b.Domain != "" || b.Email != "" || b.Scope != "" {
		return level5
	}
	return level4
}

// RoleBindings returns all role bindings, ordered by name.
func (s *Store) RoleBindings() []identity.RoleBinding { return roleBindingTable.readAll(s) }

type putRoleBindingData struct {
	Binding identity.RoleBinding `json:"binding"`
	Replace bool                 `json:"replace,omitempty"`
}

// PutRoleBinding stores a role binding. It returns ErrExists if a different one has the name and replace is not set.
func (w *Writer) PutRoleBinding(ctx context.Context, b identity.RoleBinding,
	replace bool) (identity.RoleBinding, error) {
	if err := identity.CheckRoleBinding(&b); err != nil {
		return identity.RoleBinding{}, err
	}
	if err := w.needLevel(levelOfRoleBinding(&b), laterRoleBinding); err != nil {
		return identity.RoleBinding{}, err
	}
	return propose[identity.RoleBinding](ctx, w, putRoleBinding, time.Time{}, putRoleBindingData{b, replace})
}

// DeleteRoleBinding removes a role binding, or returns ErrNotFound.
func (w *Writer) DeleteRoleBinding(ctx context.Context, name string) error {
	return w.do(ctx, deleteRoleBinding, time.Time{}, keyData{name})
}

func (a *applier) putRoleBinding(d *putRoleBindingData) (any, error) {
	b := d.Binding
	if err := checkKey("role binding name", b.Name); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfRoleBinding(&b), laterRoleBinding); err != nil {
		return nil, err
	}
	old, err := roleBindingTable.get(a.state, b.Name)
	if err != nil {
		return nil, err
	}
	b.Since = a.index
	if old == nil {
		count := 0
		if err := roleBindingTable.in(a.state).ForEach(func(_, _ []byte) error { count++; return nil }); err != nil {
			return nil, err
		}
		if count >= identity.MaxRoleBindings {
			return nil, fmt.Errorf("%w: the limit of %d role bindings is reached. Remove a binding first",
				identity.ErrExhausted, count)
		}
	} else {
		samePeople := old.Provider == b.Provider && old.Group == b.Group && old.Domain == b.Domain &&
			old.Email == b.Email
		if samePeople && old.Scope == b.Scope {
			b.Since = old.Since
		}
		b.ManagedBy = cmp.Or(b.ManagedBy, old.ManagedBy) // omitting the owner does not remove it
		if b.Revision = old.Revision; b == *old {
			return old, nil
		}
		if !d.Replace {
			return nil, fmt.Errorf("%w: role binding %s: use --replace, or choose another name",
				identity.ErrExists, b.Name)
		}
	}
	if err := a.checkRoleBegins(b.Scope, b.Since); err != nil {
		return nil, err
	}
	b.Revision = a.index
	return &b, roleBindingTable.save(a, &b)
}

func (a *applier) deleteRoleBinding(d *keyData) (any, error) {
	if !roleBindingTable.has(a.state, d.Key) {
		return nil, fmt.Errorf("%w: role binding %.100q. To list the role bindings, run: `countersign role list`",
			identity.ErrNotFound, d.Key)
	}
	return nil, roleBindingTable.remove(a, d.Key)
}
