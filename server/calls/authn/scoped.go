package authn

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// A role in a scope never reaches Verdict.Role. So whatever goes by that field alone refuses a scoped admin.

// Scopes reads scopes from the replicated state. The store has it beside State. Without it, no scoped role counts.
type Scopes interface {
	Scope(name string) (*identity.Scope, bool)
}

// ScopedRole is a role in one scope, as that scope is now.
type ScopedRole struct {
	Role  identity.AdminRole
	Scope *identity.Scope
}

// ScopesFor returns the scopes in which the admin has at least the role.
func (v Verdict) ScopesFor(need identity.AdminRole) (set scope.Set) {
	for _, r := range v.Scoped {
		if r.Role.Includes(need) {
			set = append(set, r.Scope)
		}
	}
	return set
}

// Roles returns all of the admin's roles, for people: "reader,operator@shop". It is a role that includes others only if
// the admin has one whole role and no scoped one beyond it.
func (v Verdict) Roles() identity.AdminRole {
	var all []string
	if v.Role != "" {
		all = append(all, string(v.Role))
	}
	for _, r := range v.Scoped {
		if !v.Role.Includes(r.Role) {
			all = append(all, string(r.Role.In(r.Scope.Name)))
		}
	}
	return identity.AdminRole(strings.Join(all, ","))
}

// grant adds the role of an entry or a binding, which began at a revision. It notes a scope that has ended.
func (q *inquiry) grant(power identity.AdminRole, since uint64) {
	role, name := power.Split()
	if name == "" {
		q.Role = q.Role.Higher(role)
		return
	}
	s, _ := q.cfg.State.Scope(name)
	if !scope.Stands(s, since) {
		q.endedScope = name
		return
	}
	if i := slices.IndexFunc(q.Scoped, func(r ScopedRole) bool { return r.Scope.Name == name }); i >= 0 {
		q.Scoped[i].Role = q.Scoped[i].Role.Higher(role)
	} else {
		q.Scoped = append(q.Scoped, ScopedRole{role, s})
	}
}

func (q *inquiry) hasRole() bool { return q.Role != "" || len(q.Scoped) > 0 }

// scopeEnded is final: a role is stored only after its scope, so this member is not merely behind.
func (q *inquiry) scopeEnded() error {
	return finalError(&missing{as: identity.RefusedNoRole, why: q.p.ID.String() + " no longer has a role, because " +
		"scope " + q.endedScope + " was deleted. Ask an admin for a new entry or role binding"})
}
