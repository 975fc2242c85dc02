package impact

import (
	"cmp"
	"slices"
	"strings"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/view"
)

type names = memberv1.OwnUsesRequest_Names

// reach describes the uses from which a change could take something. It may include others, but must miss none.
type reach struct {
	workloads [][]identity.Selector
	calls     []*names
	secrets   []*names
}

func (r *reach) isEmpty() bool { return len(r.workloads)+len(r.calls)+len(r.secrets) == 0 }

func reachOf(v *view.View, now time.Time) *reach {
	r := &reach{}
	for _, c := range v.Changes {
		if old, next, ok := view.As[identity.Entry](c); ok {
			r.addEntry(v, old, next)
		} else if old, next, ok := view.As[identity.Intention](c); ok {
			r.addIntention(old, next, now)
		} else if old, next, ok := view.As[secret.Policy](c); ok {
			r.addPolicy(old, next)
		} else if old, next, _ := view.As[identity.KubeCluster](c); old != nil {
			r.addKubeCluster(old, next)
		} else if old, next, _ := view.As[identity.Provider](c); old != nil && next == nil {
			r.addWorkloads(identity.Selector(identity.SelectorProvider + ":" + old.Name))
		} else if old, next, _ := view.As[identity.Federation](c); old != nil && next == nil {
			r.calls = append(r.calls, &names{By: "spiffe://" + old.TrustDomain + "/*"})
		} else if old, next, _ := view.As[secret.Secret](c); old != nil && next == nil {
			r.secrets = append(r.secrets, &names{Of: old.Name})
		}
	}
	return r
}

func (r *reach) addWorkloads(sel ...identity.Selector) {
	r.workloads = append(r.workloads, identity.WithoutFacts(sel))
}

// addID adds all that the holders of an ID, or of the IDs of a pattern, may do with it.
func (r *reach) addID(id string) {
	r.calls = append(r.calls, &names{By: id}, &names{Of: id})
	r.secrets = append(r.secrets, &names{By: id})
}

func (r *reach) addEntry(v *view.View, old, next *identity.Entry) {
	if old != nil && next != nil && givesSameIDs(old, next) {
		return
	}
	if old != nil {
		r.addWorkloads(old.Selectors...)
		r.addID(patternOf(old)) // for a workload that is not running now, such as a nightly job
	}
	if next == nil {
		return
	}

	if !next.ProcessesOnly() { // a pod that it matches may lose its default ID
		r.addWorkloads(next.Selectors...)
	}
	if next.Powerful() { // it takes its ID from the entries with fewer privileges
		for _, other := range v.Before.EntriesGiving(identity.Pattern(next.SPIFFEID)) {
			r.addWorkloads(other.Selectors...)
		}
	}
}

func givesSameIDs(a, b *identity.Entry) bool {
	return a.SPIFFEID == b.SPIFFEID && slices.Equal(a.Selectors, b.Selectors) && a.KeepDefault == b.KeepDefault &&
		a.Power() == b.Power() && a.Downstream == b.Downstream && slices.Equal(a.DNSNames, b.DNSNames) &&
		a.CommonName == b.CommonName // an entry gives nothing if one of its names cannot be expanded
}

// patternOf returns a pattern that covers all IDs that an entry can give.
func patternOf(e *identity.Entry) string {
	glob, _ := identity.GlobOf(e.SPIFFEID, e.Selectors)
	fixed, _, isTemplate := strings.Cut(glob, "*")
	if !isTemplate {
		return glob
	}
	return fixed[:strings.LastIndexByte(fixed, '/')+1] + "*"
}

func (r *reach) addIntention(old, next *identity.Intention, now time.Time) {
	enforces := func(rule *identity.Intention, action identity.Action) bool {
		return rule != nil && rule.Action == action && !rule.Shadow && !rule.Expired(now)
	}
	// exceeds reports whether a rule may apply the action to calls to which the other one does not.
	exceeds := func(rule, other *identity.Intention, action identity.Action) bool {
		return enforces(rule, action) && (!enforces(other, action) || !rule.SameTraffic(other))
	}

	if exceeds(old, next, identity.Allow) {
		r.calls = append(r.calls, &names{By: string(old.From), Of: string(old.To)})
	}
	if exceeds(next, old, identity.Deny) {
		r.calls = append(r.calls, &names{By: string(next.From), Of: string(next.To)})
	}
}

func (r *reach) addPolicy(old, next *secret.Policy) {
	policy := cmp.Or(next, old)
	switch {
	case next != nil && next.Guarded: // only guarded policies then count there, whomever they name
		r.secrets = append(r.secrets, &names{Of: policy.Prefix})
	case old != nil && !old.Deny, next != nil && next.Deny:
		r.secrets = append(r.secrets, &names{By: string(policy.ID), Of: policy.Prefix})
	}
}

func (r *reach) addKubeCluster(old, next *identity.KubeCluster) {
	if next == nil || next.DefaultID != old.DefaultID {
		r.addWorkloads(identity.Selector("k8s:cluster:" + old.Name))
	}
}
