package scope

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

const addDefaultIDs = "An admin with the role security must add the default IDs of these pods to the scope's IDs"

// DefaultsRemedy says how a scope's operators get back their stored entries with these selectors, when some of the
// selected pods have a default ID outside the scope. Without selectors, it is about all of their entries.
//
// The operators cannot simply add k8s:cluster to such an entry. Their pods in the other cluster would fall back to the
// default ID, so the team would obtain an ID outside its scope. Once the scope itself names the cluster, those pods are
// no longer the team's, and MayWithdraw lets the operators replace the entry.
func DefaultsRemedy(s *identity.Scope, sel []identity.Selector, d Defaults) string {
	alternatives := s.Alternatives()
	i := slices.IndexFunc(alternatives, func(own []identity.Selector) bool {
		// Naming a cluster would take the host processes from an alternative that has any.
		pods := OfPods(identity.Scope{IDs: s.IDs, Selectors: own})
		return (sel == nil || subset(own, sel)) && len(ForeignDefaults(pods, d)) > 0
	})
	if i < 0 {
		return addDefaultIDs
	}
	// Naming one cluster would take any other fitting cluster from the scope.
	fitting := fittingClusters(s, alternatives[i], d)
	if len(fitting) != 1 || excludes(sel, fitting[0]) {
		return addDefaultIDs
	}

	added := identity.Selector("k8s:cluster:" + fitting[0])
	alternatives[i] = append(alternatives[i], added)
	command := []string{"countersign scope update " + shellword.Quote(s.Name)}
	for _, x := range join(alternatives) {
		command = append(command, "--selector", shellword.Quote(string(x)))
	}
	return fmt.Sprintf("If the scope's pods should run only in Kubernetes cluster %s, have an admin with the role "+
		"security limit the scope to it: `%s`. Then add the selector %s to the scope's entries",
		fitting[0], strings.Join(command, " "), added)
}

// newEntryRemedy is DefaultsRemedy for an entry that is not stored yet, and that its author can therefore narrow.
func newEntryRemedy(s *identity.Scope, e *identity.Entry, d Defaults) string {
	if !selectsOnlyPods(e.Selectors) {
		return "If the entry is for host processes, add a selector that only they have, such as unix:uid:1000"
	}
	if fitting := fittingClusters(s, e.Selectors, d); len(fitting) > 0 {
		return "Limit the entry to one Kubernetes cluster with a selector, such as k8s:cluster:" + fitting[0]
	}
	return addDefaultIDs
}

// fittingClusters returns the Kubernetes clusters in which the selected pods get no default ID outside the scope.
func fittingClusters(s *identity.Scope, sel []identity.Selector, d Defaults) (names []string) {
	for _, k := range d.Clusters {
		if !excludes(sel, k.Name) && hasDefaultIDs(s, sel, &k, d.TrustDomain) {
			names = append(names, k.Name)
		}
	}
	return names
}

func selectsOnlyPods(sel []identity.Selector) bool {
	return slices.ContainsFunc(sel, func(x identity.Selector) bool { return strings.HasPrefix(string(x), "k8s:") })
}
