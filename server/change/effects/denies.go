package effects

import (
	"math"
	"slices"
	"strconv"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/store/overlap"
	"countersign.io/countersign/store/txn"
)

// This file finds the denies that workloads would escape by getting another ID. A refusal rests on that search, so a
// search that stops at its limit counts as having found one.
//
// Most records allow, and they could use up the limit in a large cluster. A search that does so is therefore repeated
// in an index of only the denies, which a plan builds at most once.

// denyRules returns the enforced deny intentions that share a source and a destination with the patterns.
func (p *plan) denyRules(from, to identity.Pattern) (_ []*identity.Intention, complete bool) {
	noDeny := func(r *identity.Intention) bool { return !p.enforces(r, identity.Deny) }
	if found, complete := p.rulesOverlapping(from, to); complete {
		return slices.DeleteFunc(found, noDeny), true
	}

	if p.denyingRules == nil {
		p.denyingRules = overlap.New[*identity.Intention]()
		all, _ := p.view.IntentionsOverlapping(anybody, anybody, math.MaxInt)
		for i, r := range slices.DeleteFunc(all, noDeny) {
			p.denyingRules.Put(overlap.Key{A: string(r.From), B: string(r.To), ID: strconv.Itoa(i)}, r)
		}
	}
	return p.denyingRules.Find(string(from), string(to), maxCompared)
}

// denyPolicies returns the deny policies that share an ID with the pattern.
func (p *plan) denyPolicies(id identity.Pattern) (_ []*secret.Policy, complete bool) {
	noDeny := func(x *secret.Policy) bool { return !x.Deny }
	if found, complete := p.policiesOverlapping(secret.Root, id); complete {
		return slices.DeleteFunc(found, noDeny), true
	}

	if p.denyingPolicies == nil {
		p.denyingPolicies = overlap.New[*secret.Policy]()
		all, _ := p.view.SecretPoliciesOverlapping(secret.Root, anybody, math.MaxInt)
		for _, x := range slices.DeleteFunc(all, noDeny) {
			p.denyingPolicies.Put(overlap.Key{A: x.Prefix, B: string(x.ID)}, x)
		}
	}
	return p.denyingPolicies.Find(secret.Root, string(id), maxCompared)
}

// ruleFollows reports whether an intention's calls get the same decision under their new names.
func (p *plan) ruleFollows(r *identity.Intention, from, to identity.Pattern) bool {
	moved := *r
	moved.From, moved.To = from, to
	if intention.Covers(r, &moved) {
		return true
	}

	for _, o := range p.view.IntentionsBetween(string(from), string(to), maxCompared) {
		if p.enforces(o, r.Action) && meets(&moved, o) && outlasts(o, &moved) {
			if !p.view.RuleChanged(o) {
				p.restOn(txn.Intention, o.ID, o.Revision)
			}
			return true
		}
	}
	return false
}

func (p *plan) seesRule(r *identity.Intention) bool {
	return p.scopes == nil || p.scopes.SeesRule(string(r.From), string(r.To))
}

func (p *plan) seesPolicy(x *secret.Policy) bool {
	return p.scopes == nil || p.scopes.SeesPolicy(x.Prefix, string(x.ID))
}

// refuseEscape refuses to give the workloads of old the ID of next instead, if a deny would stop applying to them.
// Only the selectors and IDs of the two entries count.
func (p *plan) refuseEscape(name warning.Name, old, next *identity.Entry) {
	if escaped := p.escapedDenies(old, next); escaped.any() {
		p.Refuse(name, "workloads would get %s in place of %s, so these deny intentions and policies would no longer "+
			"apply to them: %s. Deny the same for the new ID first", next.SPIFFEID, old.SPIFFEID, escaped.String())
	}
}

// escapedDenies is escapedRules for intentions and secret policies.
func (p *plan) escapedDenies(old, next *identity.Entry) affectedRecords {
	escaped := p.escapedRules(old, next)
	policies, complete := p.denyPolicies(scope.PatternOf(old))
	for _, x := range policies {
		if to, ok := renamed(x.ID, old, next); ok && !escaped.full() && !p.policyFollows(x, []identity.Pattern{to}) {
			escaped.add(x.Key(), p.seesPolicy(x))
		}
	}
	escaped.unsearched = escaped.unsearched || !complete
	return escaped
}

// escapedRules returns the deny intentions that stop applying if the workloads of old present the ID of next instead.
func (p *plan) escapedRules(old, next *identity.Entry) (escaped affectedRecords) {
	id := scope.PatternOf(old)
	outgoing, allOutgoing := p.denyRules(id, anybody)
	for _, r := range outgoing {
		if from, ok := renamed(r.From, old, next); ok && !escaped.full() && !p.ruleFollows(r, from, r.To) {
			escaped.add(ruleName(r), p.seesRule(r))
		}
	}
	incoming, allIncoming := p.denyRules(anybody, id)
	for _, r := range incoming {
		if to, ok := renamed(r.To, old, next); ok && !escaped.full() && !p.ruleFollows(r, r.From, to) {
			escaped.add(ruleName(r), p.seesRule(r))
		}
	}
	escaped.unsearched = !allOutgoing || !allIncoming
	return escaped
}

// renamed returns the IDs that next gives to those workloads of old which a deny names, or false if it names none.
func renamed(denied identity.Pattern, old, next *identity.Entry) (identity.Pattern, bool) {
	if !identity.MayGive(old.SPIFFEID, old.Selectors, denied) {
		return "", false
	}
	return idFor(next, selectorsFor(old, denied)), true
}
