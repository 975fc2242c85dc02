package view

import (
	"slices"
	"strconv"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/overlap"
)

// overlay holds the changes to a kind of record that is found by two overlapping names.
type overlay[T any] struct {
	key     func(*T) string
	changed map[string]bool
	put     *overlap.Index[*T]
}

func newOverlay[T any](changes []Change, key func(*T) string, names func(*T) (a, b string)) *overlay[T] {
	o := &overlay[T]{key: key, changed: map[string]bool{}, put: overlap.New[*T]()}
	for i, c := range changes {
		if old, next, _ := As[T](c); next != nil {
			a, b := names(next)
			o.changed[key(next)] = true
			o.put.Put(overlap.Key{A: a, B: b, ID: strconv.Itoa(i)}, next) // a new rule may have no ID yet
		} else if old != nil {
			o.changed[key(old)] = true
		}
	}
	return o
}

// apply turns the stored records that overlap two names into those that do so after the changes.
func (o *overlay[T]) apply(stored []*T, a, b string, limit int) (after []*T, complete bool) {
	put, complete := o.put.Find(a, b, limit)
	return append(slices.DeleteFunc(stored, func(r *T) bool { return o.changed[o.key(r)] }), put...), complete
}

func (v *View) ruleChanges() *overlay[identity.Intention] {
	if v.rules == nil {
		v.rules = newOverlay(v.Changes, func(r *identity.Intention) string { return r.ID },
			func(r *identity.Intention) (string, string) { return string(r.From), string(r.To) })
	}
	return v.rules
}

func (v *View) policyChanges() *overlay[secret.Policy] {
	if v.policies == nil {
		v.policies = newOverlay(v.Changes, (*secret.Policy).Key,
			func(p *secret.Policy) (string, string) { return p.Prefix, string(p.ID) })
	}
	return v.policies
}

// RuleChanged reports whether a change is about the intention with r's ID.
func (v *View) RuleChanged(r *identity.Intention) bool { return v.ruleChanges().changed[r.ID] }

// PolicyChanged reports whether a change is about the policy with p's key.
func (v *View) PolicyChanged(p *secret.Policy) bool { return v.policyChanges().changed[p.Key()] }

// IntentionsOverlapping returns the rules that share a source and a destination with the patterns.
func (v *View) IntentionsOverlapping(from, to identity.Pattern, limit int) (_ []*identity.Intention, complete bool) {
	stored, complete := v.Before.IntentionsOverlapping(from, to, limit)
	all, completeToo := v.ruleChanges().apply(stored, string(from), string(to), limit)
	return all, complete && completeToo
}

// IntentionsBetween returns the rules that cover both names. limit must not be zero.
func (v *View) IntentionsBetween(from, to string, limit int) []*identity.Intention {
	all, _ := v.ruleChanges().apply(v.Before.IntentionsBetween(from, to, limit), from, to, limit)
	return slices.DeleteFunc(all, func(r *identity.Intention) bool {
		return !r.From.Matches(from) || !r.To.Matches(to)
	})
}

// SecretPoliciesOverlapping returns the policies that share a name and an ID with the arguments.
func (v *View) SecretPoliciesOverlapping(prefix string, id identity.Pattern,
	limit int) (_ []*secret.Policy, complete bool) {
	stored, complete := v.Before.SecretPoliciesOverlapping(prefix, id, limit)
	all, completeToo := v.policyChanges().apply(stored, prefix, string(id), limit)
	return all, complete && completeToo
}
