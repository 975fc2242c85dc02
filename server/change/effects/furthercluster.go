package effects

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// This file refuses to register a further Kubernetes cluster while entries would give its pods the IDs of another
// cluster's pods. Entries that were written for the only cluster rarely name it, and whoever may create a namespace in
// the new one would get their IDs, and so their secrets.

// SharedByClusters reports whether an entry gives the same ID to the workloads of every Kubernetes cluster.
func SharedByClusters(e *identity.Entry, now time.Time) bool {
	return !e.Expired(now) && e.SharedByClusters()
}

// ClusterSelector returns the selector that limits an entry to a Kubernetes cluster. An entry without a k8s selector
// gets none, because it could then begin to match pods.
func ClusterSelector(e *identity.Entry, cluster string) identity.Selector {
	if namesPods(e) {
		return identity.Selector("k8s:cluster:" + cluster)
	}
	return identity.Selector("agent:kube-cluster:" + cluster)
}

// sharedEntries are the stored entries for which SharedByClusters holds after the view's changes.
type sharedEntries struct {
	unmanaged, managed []*identity.Entry
	owners             []string
}

// findSharedEntries reads the entries once, however many clusters are added.
func (p *plan) findSharedEntries() *sharedEntries {
	if p.shared != nil {
		return p.shared
	}

	p.shared = &sharedEntries{}
	owners := map[string]bool{}
	all, _ := p.view.Entries("", 0)
	for _, e := range all {
		if !SharedByClusters(e, p.now) {
			continue
		}
		switch _, stored := p.view.Before.Entry(e.ID); {
		case !stored: // an entry that the same files create has a refusal of its own
		case e.ManagedBy == "":
			p.shared.unmanaged = append(p.shared.unmanaged, e)
		default:
			p.shared.managed, owners[e.ManagedBy] = append(p.shared.managed, e), true
		}
	}
	p.shared.owners = slices.Sorted(maps.Keys(owners))
	return p.shared
}

func (p *plan) refuseSharedEntries(added *identity.KubeCluster) {
	before := p.view.Before.KubeClusters()
	if len(before) == 0 && len(p.kubeClusterNames()) == 1 {
		return
	}

	shared := p.findSharedEntries()
	if !added.EntriesAfter.IsZero() {
		if n := len(shared.unmanaged) + len(shared.managed); n > 0 {
			p.Warn(warning.MatchesNobody, "the workloads of %s get no IDs from %s without a cluster selector. To give "+
				"them such an ID, create an entry with the selector k8s:cluster:%[1]s",
				added.Name, prose.Count(n, "earlier entry", "earlier entries"))
		}
		return
	}

	// With several clusters, pinning all entries to one would take their IDs from the pods of the others. Pinning an
	// entry to a cluster that excludes it would give its ID to that cluster's pods.
	pinsSafely := len(before) == 1 &&
		!slices.ContainsFunc(slices.Concat(shared.unmanaged, shared.managed), func(e *identity.Entry) bool {
			return p.view.Excludes(before[0].Name, e)
		})
	first := "NAME"
	if pinsSafely {
		first = before[0].Name
	}

	if entries := shared.unmanaged; len(entries) > 0 {
		e, atOnce := entries[0], ""
		if pinsSafely && !p.whole && callmeta.AcceptsBy(p.call()) == callmeta.ByFlag {
			atOnce = fmt.Sprintf(", or add --pin-entries-to %s to do that in the same change", first)
		}
		p.Refuse(warning.SelectorsWidened, "the pods of %s would get the IDs of %s without a cluster selector, such "+
			"as %s from entry %s. Limit each entry to its cluster first, as in \"countersign entry update %[4]s "+
			"--add-selector %s\"%s", added.Name, prose.Count(len(entries), "entry", "entries"), e.SPIFFEID, e.ID,
			ClusterSelector(e, first), atOnce)
	}
	if entries := shared.managed; len(entries) > 0 {
		e := entries[0]
		p.Refuse(warning.SelectorsWidened, "the pods of %s would get the IDs of %s without a cluster selector, such "+
			"as %s from entry %s. First add the selector %s to them in the files or resources of their owners (%s)",
			added.Name, prose.Count(len(entries), "managed entry", "managed entries"), e.SPIFFEID, e.ID,
			ClusterSelector(e, first), Some(shared.owners))
	}
}

// endsExclusion reports whether the replacement of old by e lets the entry match in a cluster that excludes old.
func (p *plan) endsExclusion(old, e *identity.Entry) bool {
	named := identity.HostingKubeCluster(e.Selectors)
	if a, ok := p.cfg.State.Agent(valueOf(e.Selectors, "agent:id")); ok && named == "" {
		named = a.KubeCluster
	}
	return slices.ContainsFunc(p.kubeClusterNames(), func(name string) bool {
		selected := name == named || (named == "" && strings.Contains(e.SPIFFEID, "{k8s:cluster}"))
		return selected && p.view.Excludes(name, old)
	})
}
