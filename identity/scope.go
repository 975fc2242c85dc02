package identity

import (
	"fmt"
	"strings"
)

// Scope is the part of a trust domain that one team administers. A role can be limited to it. It needs level 5, and
// its lists are sorted.
type Scope struct {
	Name string    `json:"name"`
	IDs  []Pattern `json:"ids,omitempty"`
	// Selectors are what a workload of the scope must all have. Without any, the scope has no workloads.
	Selectors []Selector `json:"selectors,omitempty"`
	Secrets   []string   `json:"secrets,omitempty"`   // names, and folders that end in a slash
	DNSNames  []string   `json:"dns_names,omitempty"` // *.example.org stands for every name below example.org
	ManagedBy string     `json:"managed_by,omitempty"`
	// Since is the revision at which the scope was created; the store sets it. A role from before then was for an
	// earlier scope of this name, and counts for nothing.
	Since    uint64 `json:"since,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}

// In returns the role limited to a scope, such as operator@shop, or r itself for an empty scope. The API carries a
// scoped role in this form only. A member that does not know scopes would ignore a field of its own, and take the role
// for a whole one, but it refuses this as an unknown role.
func (r AdminRole) In(scope string) AdminRole {
	if scope == "" {
		return r
	}
	return r + "@" + AdminRole(scope)
}

// Split undoes In.
func (r AdminRole) Split() (role AdminRole, scope string) {
	if before, after, _ := strings.Cut(string(r), "@"); after != "" {
		return AdminRole(before), after
	}
	return r, ""
}

// Power is the role that the binding gives, limited to its scope if it has one.
func (b *RoleBinding) Power() AdminRole { return b.Role.In(b.Scope) }

// checkScopedRole accepts any role without a scope. The other two roles are about agents, members and keys, which all
// teams share.
func checkScopedRole(role AdminRole, scope string) error {
	switch {
	case scope == "":
	case !isKubeName(scope):
		return fmt.Errorf("%w: scope %.100q is not a valid name. To list the scopes, run: `countersign scope list`",
			ErrInvalid, scope)
	case role != AdminReader && role != AdminOperator:
		return fmt.Errorf("%w: the role %q cannot be limited to scope %s. Use the role %s or %s",
			ErrInvalid, role, scope, AdminReader, AdminOperator)
	}
	return nil
}
