package operator

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/warning"
	"countersign.io/countersign/internal/state/pages"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/internal/effects"
)

// warnOfSharedEntries warns when a further kube cluster is added. Entries that were written for the only cluster rarely
// name it, and whoever may create a namespace in the new one would get their IDs.
func (p Planned) warnOfSharedEntries(r *effects.Report, added string) {
	if len(p.present.cfg.State.KubeClusters()) == 0 {
		return
	}
	var first *identity.Entry
	count := 0
	for e := range pages.All(p.after.cfg.State.Entries) {
		if !selectsPodsOfAnyCluster(e) {
			continue
		}
		if count == 0 {
			first = e
		}
		count++
	}
	if count > 0 {
		r.Warn(warning.SelectorsWidened, "the pods of %s can also match %s without a cluster selector, such as %s "+
			"for %s. If that is not intended, limit each entry to a cluster: `countersign entry update %[3]s "+
			"--add-selector k8s:cluster:NAME`", added, prose.Count(count, "entry", "entries"), first.ID, first.SPIFFEID)
	}
}

func selectsPodsOfAnyCluster(e *identity.Entry) bool {
	pods := slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		return strings.HasPrefix(string(s), "k8s:")
	})
	return pods && !slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		return slices.Contains([]string{"k8s:cluster", "k8s:pod-uid", "agent:kube-cluster", "agent:id"}, s.Name())
	})
}
