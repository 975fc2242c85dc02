package status

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/intention"
)

// This file reports the plaintext calls whose next connection uses mutual TLS.

// ruleSets holds the current intentions. The wide ones allow the whole trust domain, and are meant to be deleted.
type ruleSets struct {
	all, wide, narrow *intention.Set
	byID              map[string]*identity.Intention
}

func newRuleSets(all []*identity.Intention) ruleSets {
	var wide, narrow []*identity.Intention
	byID := map[string]*identity.Intention{}
	for _, r := range all {
		byID[r.ID] = r
		if r.Action == identity.Allow && r.From == identity.PatternsOf(string(r.To))[0] {
			wide = append(wide, r)
		} else {
			narrow = append(narrow, r)
		}
	}
	return ruleSets{intention.NewSet(all), intention.NewSet(wide), intention.NewSet(narrow), byID}
}

// needsOf returns the needs with either end in the namespace, because strict mode at either end closes the connection.
func (x *index) needsOf(n *Namespace) (out []callers.Need) {
	called := map[string]bool{}
	for _, c := range n.Plain {
		called[c.ToID] = true
	}
	for _, need := range x.needs {
		if need.Cluster == n.Cluster && (called[need.To] || strings.HasPrefix(need.Caller, n.Name+"/")) {
			out = append(out, need)
		}
	}
	return out
}

// needFindings has one for each call that is neither allowed nor denied.
func (x *index) needFindings(n *Namespace) (out []finding) {
	for _, need := range x.needsOf(n) {
		if need.IsMissing(x.rules.all, x.now) {
			out = append(out, missingIntention{need.Caller, x.name(need.To), need.Command(), need.Port})
		}
	}
	return out
}

// widenUnknown reports whether the members have listed the caller's namespace but not its ID. If so, the returned need
// is from the pattern of that namespace, if there is one.
func (x *index) widenUnknown(need callers.Need) (_ callers.Need, unknown bool) {
	namespace, _, _ := strings.Cut(need.Caller, "/")
	if need.From != "" || x.namespaces[place{need.Cluster, namespace}] == nil {
		return need, false
	}
	need.From = namespacePattern(need.To, namespace)
	return need, true
}

// needDoubts names the callers in the mesh whose ID is unknown, unless an intention decides for their whole namespace.
func (x *index) needDoubts(n *Namespace) []string {
	var names []string
	for _, need := range x.needsOf(n) {
		need, unknown := x.widenUnknown(need)
		if unknown && (need.From == "" || need.IsMissing(x.rules.all, x.now)) {
			names = append(names, need.Caller)
		}
	}
	return about(names, doubtOfUnknownIDs)
}

// needNotes names the callers that only a wide intention allows, and that "intention generate" does not allow either.
func (x *index) needNotes(n *Namespace) []string {
	var names []string
	for _, need := range x.needsOf(n) {
		need, _ = x.widenUnknown(need)
		onlyWide := need.IsMissing(x.rules.narrow, x.now) && !need.IsMissing(x.rules.all, x.now)
		verified := slices.ContainsFunc(n.Calls, func(c *Call) bool {
			return c.FromID == need.From && c.ToID == need.To && c.Port == need.Port
		})
		if onlyWide && !verified {
			names = append(names, fmt.Sprintf("%s (to %s, port %d)", need.Caller, x.name(need.To), need.Port))
		}
	}
	return about(names, noteOfWideIntention)
}

// leftovers names the callers whose pools may hold a plain connection from the time when only some of the destination's
// pods had the proxy. It names all of them, because each one needs a restart.
func (x *index) leftovers(n *Namespace) []string {
	var names []string
	for _, need := range x.needsOf(n) {
		if allMeshed(x.workload(n.Cluster, need.Caller)) {
			names = append(names, need.Caller)
		}
	}
	return about(names, noteOfLeftovers)
}
