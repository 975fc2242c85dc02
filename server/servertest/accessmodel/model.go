// Package accessmodel is a property test of the rule that no change gives access that it does not ask for.
//
// It makes seeded random changes on a whole member. Before and after each, it asks the member's own deciding code what
// every caller can reach (observe.go). This file is the model, which says what a change asks for. It uses the product's
// records as plain data, and none of its logic, so that it cannot share a mistake with package effects.
package accessmodel

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// Change is one request of an admin, or one round of a controller.
type Change struct {
	Text string // for a failure's message
	// Put has the records that it writes out, whether or not they are stored already.
	Put []any
	// InFull says that it asks for every difference, as a resource and an update of named fields do.
	InFull bool
	// ByOwner says that a file or a resource makes it, and not a person's command.
	ByOwner bool
	// Do makes the change, and accepts the side effects with these names.
	Do func(accept ...string) error
}

// outcome is a change with the state before and after it.
type outcome struct {
	Change
	before, after *state
	handMade      map[string]bool // the keys of the denies that commands had made before
}

// unasked returns a description of something that the change has opened without asking for it, or "".
func (o outcome) unasked() string {
	if dropped := o.droppedLimit(); dropped != "" {
		return dropped
	}
	for _, a := range o.after.reach {
		if !o.before.has[a] && !o.names(a) {
			return fmt.Sprintf("%+v is gained", a)
		}
	}
	return ""
}

// names reports whether the change asks for an access.
func (o outcome) names(a access) bool {
	switch a.kind {
	case getsID:
		return o.namesID(a)
	case hasRole, manages:
		return slices.ContainsFunc(o.Put, func(record any) bool { return o.after.gives(record, a) })
	case operatorsRead:
		return false // only --accept ends a guard
	}

	// Only the deletion or an edit of a deny asks for what it denied. Another ID for the workload does not.
	if denies := o.before.denies(a); len(denies) > 0 {
		return !slices.ContainsFunc(denies, func(key string) bool { return !o.lifts(key, a) })
	}
	hasOtherIDs := func(who string) bool { return !slices.Equal(o.before.idsOf(who, a), o.after.idsOf(who, a)) }
	if hasOtherIDs(a.who) || (a.kind == calls && hasOtherIDs(a.what)) {
		return true // namesID judges those
	}
	return slices.ContainsFunc(o.Put, func(record any) bool { return !isDeny(record) && o.after.covers(record, a) })
}

// namesID also allows a default ID, if the change is about an entry of that pod or about its cluster.
func (o outcome) namesID(a access) bool {
	w := workloadNamed(a.who)
	if slices.ContainsFunc(o.Put, func(record any) bool { return o.after.gives(record, a) }) {
		return true
	}
	cluster, _ := o.after.records["cluster "+w.value("k8s:cluster")].(*identity.KubeCluster)
	if cluster == nil || a.what != w.fill(td+cluster.DefaultID) {
		return false
	}
	return slices.ContainsFunc(o.changed(), func(pair [2]any) bool {
		return slices.ContainsFunc(pair[:], func(record any) bool {
			e, isEntry := record.(*identity.Entry)
			return record == any(cluster) || (isEntry && w.has(slices.DeleteFunc(slices.Clone(e.Selectors), withdraws)))
		})
	})
}

func withdraws(s identity.Selector) bool { return s == identity.Withdrawn }

// lifts reports whether the change asks that a stored deny no longer applies to an access.
func (o outcome) lifts(key string, a access) bool {
	next := o.after.records[key]
	stays := isDeny(next) && o.before.covers(next, a)
	return !stays && !(o.ByOwner && o.handMade[key])
}

// changed returns the old and new version of each record that differs. Either may be nil.
func (o outcome) changed() (pairs [][2]any) {
	for _, key := range o.changedKeys() {
		pairs = append(pairs, [2]any{o.before.records[key], o.after.records[key]})
	}
	return pairs
}

func (o outcome) changedKeys() (keys []string) {
	for _, key := range slices.Concat(o.before.keys, o.after.keys) {
		if describe(o.before.records[key]) != describe(o.after.records[key]) && !slices.Contains(keys, key) {
			keys = append(keys, key)
		}
	}
	return keys
}

// droppedLimit describes a replacement that has left out a scope, an expiry, a guard or a required claim, or is "".
func (o outcome) droppedLimit() string {
	for _, pair := range o.changed() {
		old, next := limits(pair[0]), limits(pair[1])
		for name, isSet := range next {
			if old[name] && !isSet && !o.InFull {
				return fmt.Sprintf("the %s of %s is dropped", name, describe(pair[0]))
			}
		}
	}
	return ""
}

// limits says, of each limit that a record could have, whether it has it.
func limits(record any) map[string]bool {
	switch r := record.(type) {
	case *identity.Entry:
		return map[string]bool{"expiry": !r.ExpiresAt.IsZero(), "scope": r.AdminScope != "" || r.AdminRole == ""}
	case *identity.Intention:
		if !isDeny(r) && !r.Shadow {
			return map[string]bool{"expiry": !r.ExpiresAt.IsZero()}
		}
	case *secret.Policy:
		return map[string]bool{"guard": r.Guarded}
	case *identity.RoleBinding:
		return map[string]bool{"scope": r.Scope != ""}
	case *identity.Provider:
		return map[string]bool{"required claim": len(r.Require) > 0}
	}
	return nil
}

// mayBeRefused reports whether the change, which was made by accepting a refusal with this text, gave a reason for it.
func (o outcome) mayBeRefused(refusal string) bool {
	if o.unasked() != "" {
		return true
	}
	for _, a := range o.before.denied {
		// A deny must follow its workloads to a new ID, even if nothing is allowed yet. One that expires
		// does not stand in for one that lasts, even if the new ID expires with it.
		endsSooner := o.before.deniesForGood(a) && !o.after.deniesForGood(a)
		escapes := o.after.decides[a] && (len(o.after.denies(a)) == 0 || endsSooner)
		if escapes && o.givesIDs() && !strings.Contains(refusal, "deny-lifted") {
			return true
		}
	}

	// The other refusals are for edits that look like a slip.
	return slices.ContainsFunc(o.changed(), func(pair [2]any) bool {
		old, next := pair[0], pair[1]
		_, isEntry := old.(*identity.Entry)
		switch {
		case strings.Contains(refusal, "selectors-widened"):
			return isEntry && !o.ByOwner
		case strings.Contains(refusal, "similar-stays"):
			return old == nil && !isDeny(next) && o.ByOwner
		case strings.Contains(refusal, "expiry-extended"):
			return old != nil && limits(old) == nil // a deny or a shadow becomes an allow
		}
		// A file must not be held up by an allow that collides with somebody's deny.
		collides := o.ByOwner && owner(old) == "" && !isDeny(next)
		return strings.Contains(refusal, "deny-lifted") && isDeny(old) && next != nil && !collides
	})
}

// givesIDs reports whether the change does more to entries and clusters than to take IDs away.
func (o outcome) givesIDs() bool {
	return slices.ContainsFunc(o.changed(), func(pair [2]any) bool {
		old, _ := pair[0].(*identity.Entry)
		e, isEntry := pair[1].(*identity.Entry)
		_, isCluster := pair[1].(*identity.KubeCluster)
		onlyTakes := isEntry && old != nil && old.SPIFFEID == e.SPIFFEID && old.KeepDefault == e.KeepDefault &&
			(workload{selectors: e.Selectors}).has(old.Selectors) && (old.ExpiresAt.IsZero() || !e.ExpiresAt.IsZero())
		return isCluster || (isEntry && !onlyTakes)
	})
}

func isDeny(record any) bool {
	r, isRule := record.(*identity.Intention)
	p, isPolicy := record.(*secret.Policy)
	return (isRule && r.Action == identity.Deny) || (isPolicy && p.Deny)
}

// denies returns the keys of the denies that cover an access.
func (s *state) denies(a access) (keys []string) {
	for _, key := range s.denyKeys {
		if s.covers(s.records[key], a) {
			keys = append(keys, key)
		}
	}
	return keys
}

// deniesForGood reports whether a deny without an expiry covers an access.
func (s *state) deniesForGood(a access) bool {
	return slices.ContainsFunc(s.denies(a), func(key string) bool {
		r, isRule := s.records[key].(*identity.Intention)
		return !isRule || r.ExpiresAt.IsZero()
	})
}

// covers reports whether an intention or a policy is about an access. A call goes by each end's first ID, and a secret
// by all IDs.
func (s *state) covers(record any, a access) bool {
	switch r := record.(type) {
	case *identity.Intention:
		from, to := s.idsOf(a.who, a), s.idsOf(a.what, a)
		return a.kind == calls && len(from) > 0 && len(to) > 0 && !r.Shadow && lasts(r.ExpiresAt, a) &&
			matches(string(r.From), from[0]) && matches(string(r.To), to[0]) &&
			(len(r.Ports) == 0 || slices.Contains(r.Ports, a.port))
	case *secret.Policy:
		hasName := r.Prefix == "/" || r.Prefix == a.what || matches(r.Prefix+"*", a.what)
		return a.kind == usesSecret && hasName && (len(r.Can) == 0 || slices.Contains(r.Can, a.can)) &&
			slices.ContainsFunc(s.idsOf(a.who, a), func(id string) bool { return matches(string(r.ID), id) })
	}
	return false
}

// gives reports whether a record, as written, gives an ID, a role or a team's workload.
func (s *state) gives(record any, a access) bool {
	w := workloadNamed(a.who)
	switch r := record.(type) {
	case *identity.Entry:
		isWhat := (a.kind == getsID && w.fill(r.SPIFFEID) == a.what) ||
			(a.kind == hasRole && r.AdminRole != "" && (r.AdminScope == "" || r.AdminScope == a.what))
		return isWhat && w.has(r.Selectors) && lasts(r.ExpiresAt, a)
	case *identity.RoleBinding:
		return a.kind == hasRole && a.who == person && (r.Scope == "" || r.Scope == a.what)
	case *identity.Provider:
		meets := func(condition string) bool {
			return w.has([]identity.Selector{identity.Selector("idp:claim:" + strings.Replace(condition, "=", ":", 1))})
		}
		return a.kind == getsID && w.value("idp:name") == r.Name &&
			(len(r.Require) == 0 || slices.ContainsFunc(r.Require, meets))
	case *identity.Scope:
		return a.kind == manages && r.Name == a.what && slices.ContainsFunc(alternatives(r), w.has)
	}
	return false
}

// alternatives returns the lists of selectors of which a scope's workload has all of one.
func alternatives(s *identity.Scope) [][]identity.Selector {
	if len(s.Selectors) == 0 {
		return nil
	}
	all := [][]identity.Selector{nil}
	for _, selector := range s.Selectors {
		if selector == "or" {
			all = append(all, nil)
		} else {
			all[len(all)-1] = append(all[len(all)-1], selector)
		}
	}
	return all
}

func matches(pattern, name string) bool {
	prefix, isWildcard := strings.CutSuffix(pattern, "/*")
	return pattern == name || (isWildcard && strings.HasPrefix(name, prefix+"/"))
}

// lasts relies on all expiries being between now and later.
func lasts(expiry time.Time, a access) bool { return expiry.IsZero() || !a.later }
