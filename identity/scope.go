package identity

import (
	"fmt"
	"slices"
	"strings"
)

// Scope is the part of a trust domain that one team administers. A role can be limited to it. It needs level 5, and
// its lists are sorted, the selectors within each alternative.
type Scope struct {
	Name string    `json:"name"`
	IDs  []Pattern `json:"ids,omitempty"`
	// Selectors has the alternatives, with Or between them. Without any, the scope has no workloads.
	Selectors []Selector `json:"selectors,omitempty"`
	Secrets   []string   `json:"secrets,omitempty"`   // names, and folders that end in a slash
	DNSNames  []string   `json:"dns_names,omitempty"` // *.example.org stands for every name below example.org
	ManagedBy string     `json:"managed_by,omitempty"`
	// Since is the revision at which the scope was created; the store sets it. A role from before then was for an
	// earlier scope of this name, and counts for nothing.
	Since    uint64 `json:"since,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}

// Or separates the alternatives in a scope's selectors, from level 11 on. It is a word in that list, and no field of
// its own, so that a program without alternatives cannot misread the scope. Such a member refuses the word as an
// invalid selector, and such a command prints the list and sends it back as it is. No workload has this selector, so
// code that takes the whole list for one alternative matches nothing.
const Or Selector = "or"

// Alternatives returns the lists of selectors of which a workload of the scope has all of one. None of them is empty,
// because an empty list would match every workload.
func (s *Scope) Alternatives() (all [][]Selector) {
	for rest := s.Selectors; len(rest) > 0; {
		n := slices.Index(rest, Or)
		if n < 0 {
			return append(all, slices.Clip(rest))
		}
		if n > 0 {
			all = append(all, rest[:n:n])
		}
		rest = rest[n+1:]
	}
	return all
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
