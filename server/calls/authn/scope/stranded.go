package scope

import (
	"reflect"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/orphaned"
)

// A record is stranded if it was a team's, and no team can manage it any more. It looks like one that an operator
// without a scope has made, so the state keeps a orphaned.Note of it. An entry that gives one
// scope's IDs to another's workloads counts too, whatever its history.

// NameOf names a record in a orphaned.Note and in findings. It is empty for a kind that cannot be stranded.
func NameOf(record any) string {
	switch r := record.(type) {
	case *identity.Entry:
		return "entry " + r.ID
	case *identity.Intention:
		return "intention " + r.ID
	case *secret.Policy:
		return "secret policy " + r.Key()
	case *identity.ACMEAccount:
		return "ACME account " + r.Name
	}
	return ""
}

// SetOf returns the scopes as a Set.
func SetOf(all []identity.Scope) Set {
	set := make(Set, len(all))
	for i := range all {
		set[i] = &all[i]
	}
	return set
}

// Manages reports whether the operators of one of the scopes may change a stored record.
func (set Set) Manages(record any, d Defaults) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool {
		return Set{s}.Holds(record) && whyDefaultOutside(s, record, d) == ""
	})
}

// Holding returns the names of the scopes within which a record lies.
func (set Set) Holding(record any) (names []string) {
	for _, s := range set {
		if (Set{s}).Holds(record) {
			names = append(names, s.Name)
		}
	}
	return names
}

// Lost reports whether the note's record has left one of the scopes, and not an earlier one of its name. Another may
// have got it since.
func (set Set) Lost(n orphaned.Note) bool {
	return slices.ContainsFunc(set, func(s *identity.Scope) bool {
		return slices.Contains(n.Scopes, s.Name) && Stands(s, n.Revision)
	})
}

// OwnerOfIDs returns a scope that has all IDs of an entry, or nil. The entries of the role security have none.
func (set Set) OwnerOfIDs(e *identity.Entry) *identity.Scope {
	id, ok := fill(e.SPIFFEID, e.Selectors)
	i := slices.IndexFunc(set, func(s *identity.Scope) bool { return hasID(s, id) })
	if !ok || i < 0 || isReserved(e) {
		return nil
	}
	return set[i]
}

func isReserved(e *identity.Entry) bool { return e.Powerful() || len(e.JWTClaims) > 0 }

// MayWithdraw reports whether a scope's operators may make a change that CheckChange refuses: the deletion of an entry
// for their IDs, or the deletion or narrowing of a stranded one for their workloads. next is nil for a deletion, and
// note is that of old, if it has one. The caller must make sure that the change adds no access.
func MayWithdraw(s *identity.Scope, all Set, old, next *identity.Entry, note orphaned.Note, d Defaults) bool {
	own := Set{s}
	ownIDs := own.OwnerOfIDs(old) != nil
	if next == nil && ownIDs {
		return true
	}
	// The scope has gained a selector that the entry lacks. The team could as well delete the entry and create next.
	if ownIDs && own.Lost(note) && !hasWorkloads(s, old.Selectors) {
		return own.CheckChange(nil, next, d) == nil
	}
	if isReserved(old) || !hasWorkloads(s, old.Selectors) || all.Manages(old, d) {
		return false
	}
	crosses := !ownIDs && all.OwnerOfIDs(old) != nil
	if !crosses && len(note.Scopes) == 0 && !own.Holds(old) {
		return false
	}
	return next == nil || narrows(old, next) || own.CheckChange(nil, next, d) == nil
}

// narrows reports whether next gives no more than old, and to no further workload. Other fields must be unchanged.
func narrows(old, next *identity.Entry) bool {
	rest := func(e identity.Entry) identity.Entry {
		e.Selectors, e.DNSNames, e.IPAddresses, e.FederatesWith, e.CommonName = nil, nil, nil, nil, ""
		e.ExpiresAt, e.CreatedAt, e.PowerSince = old.ExpiresAt, old.CreatedAt, old.PowerSince
		e.Revision, e.Generation, e.PowerGeneration = 0, 0, 0
		return e
	}
	endsInTime := old.ExpiresAt.IsZero() || next.Expired(old.ExpiresAt)
	// A further selector can turn an entry for processes into one for pods, or for a provider's tokens.
	sameKind := old.ProcessesOnly() == next.ProcessesOnly() && old.NamesProvider() == next.NamesProvider()
	return endsInTime && sameKind && subset(old.Selectors, next.Selectors) && subset(next.DNSNames, old.DNSNames) &&
		subset(next.IPAddresses, old.IPAddresses) && subset(next.FederatesWith, old.FederatesWith) &&
		(next.CommonName == "" || next.CommonName == old.CommonName) && reflect.DeepEqual(rest(*old), rest(*next))
}

func subset[T comparable](a, b []T) bool {
	return !slices.ContainsFunc(a, func(x T) bool { return !slices.Contains(b, x) })
}

// Entries returns the default IDs of the pods that an entry matches, as entries.
func (d Defaults) Entries(e *identity.Entry) (all []*identity.Entry) {
	if e.ProcessesOnly() || e.NamesProvider() {
		return nil
	}
	for _, k := range d.Clusters {
		if k.DefaultID != "" && !excludes(e.Selectors, k.Name) {
			all = append(all, &identity.Entry{
				ID: identity.DefaultEntryID(k.Name), SPIFFEID: d.TrustDomain.IDString() + k.DefaultID,
				Selectors: sorted(append(slices.Clone(e.Selectors), identity.Selector("k8s:cluster:"+k.Name))),
			})
		}
	}
	return all
}

// PatternOf returns the narrowest pattern that has all IDs of an entry.
func PatternOf(e *identity.Entry) identity.Pattern {
	id, ok := fill(e.SPIFFEID, e.Selectors)
	fixed, _, varies := strings.Cut(id, unknown)
	if ok && !varies {
		return identity.Pattern(id)
	}
	return identity.Pattern(fixed[:strings.LastIndexByte(fixed, '/')+1] + "*")
}
