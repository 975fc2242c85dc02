package effects

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/finding"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/checks/warning"
	"countersign.io/countersign/internal/secrets/vaultlogin"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/checks"
)

// This file judges a Kubernetes cluster beside the other records. Either record of a pair may be written last, so each
// warning about a cluster needs a counterpart for the other record.

// maxCrossing is how many entries the notice about entries without a cluster lists.
const maxCrossing = 10

// changeKubeCluster judges the replacement of old by k. old is nil for a new cluster.
func (p *plan) changeKubeCluster(old, k *identity.KubeCluster) {
	p.compareScopeDefaults(old, k)
	if old == nil {
		p.warnOfSharedEntries(k)
	}
	Examine(&p.Report, old, k, p.examineLabelEntries)
	Examine(&p.Report, old, k, p.examineIssuers)
	Examine(&p.Report, old, k, p.examineAudience)
}

// examineAudience warns if the tokens that pods have for their API server would give SVIDs.
func (p *plan) examineAudience(k *identity.KubeCluster) {
	if vaultlogin.IsAPIServerAudience(k, k.Audience) {
		p.Warn(warning.APIServerAudience, "%q looks like the audience of the API server. Any service that receives a "+
			"pod's default token could get the pod's SVIDs and guarded secrets, and agents and members would receive "+
			"credentials for Kubernetes. Use an audience such as countersign. For Vault clients, set %s instead",
			k.Audience, vaultlogin.AudiencesSetting)
	}
}

// warnOfSharedEntries warns when a further Kubernetes cluster is added. Entries that were written for the only cluster
// rarely name it, and whoever may create a namespace in the new one would get their IDs.
func (p *plan) warnOfSharedEntries(added *identity.KubeCluster) {
	if len(p.view.Before.KubeClusters()) == 0 && len(p.kubeClusterNames()) == 1 {
		return
	}

	var stored []*identity.Entry
	all, _ := p.view.Entries("", 0)
	for _, e := range all {
		// An entry that the same files create has a warning of its own.
		if _, ok := p.view.Before.Entry(e.ID); ok {
			stored = append(stored, e)
		}
	}
	p.WarnOfFurtherCluster(added.Name, slices.Values(stored), p.now)
}

// WarnOfFurtherCluster warns if the pods of a new Kubernetes cluster can match entries that name no cluster.
func (r *Report) WarnOfFurtherCluster(name string, entries iter.Seq[*identity.Entry], now time.Time) {
	var shared []*identity.Entry
	for e := range entries {
		if !e.Expired(now) && selectsPodsOfAnyCluster(e) {
			shared = append(shared, e)
		}
	}
	if len(shared) > 0 {
		r.Warn(warning.SelectorsWidened, "the pods of %s can also match %s without a cluster selector, such as %s "+
			"for %s. If that is not intended, limit each entry to a cluster: `countersign entry update %[3]s "+
			"--add-selector k8s:cluster:NAME`",
			name, prose.Count(len(shared), "entry", "entries"), shared[0].ID, shared[0].SPIFFEID)
	}
}

// examineCrossing is the counterpart of warnOfSharedEntries, for an entry that is written after the clusters.
func (p *plan) examineCrossing(e *identity.Entry) {
	if p.crossesClusters(e) {
		p.Warn(warning.AnyCluster, "this entry gives %s to matching pods in every Kubernetes cluster (%s). If that "+
			"is not intended, add the selector k8s:cluster:NAME. The pods of the other clusters then do not get this "+
			"ID from the entry", e.SPIFFEID, Some(p.kubeClusterNames()))
	}
}

// reportCrossing lists the stored entries for which crossesClusters holds. They may be intended and stay for good, so
// they share one notice, which leaves room for the other findings about entries. The caller's scopes must hold them.
func (f *findings) reportCrossing(ctx context.Context, entries []*identity.Entry) {
	if len(entries) == 0 {
		return
	}

	var listed []string
	for _, e := range entries[:min(len(entries), maxCrossing)] {
		listed = append(listed, fmt.Sprintf("%s (%s)", e.ID, e.SPIFFEID))
	}
	if more := len(entries) - maxCrossing; more > 0 {
		listed = append(listed, fmt.Sprintf("and %d more", more))
	}

	checks.ShowToScope(ctx, f.report, finding.Finding{
		Severity: checkup.Notice,
		Subject:  place.General("entries without k8s:cluster"),
		Problem: fmt.Sprintf("pods in different Kubernetes clusters (%s) can get the same ID from %s: %s",
			Some(f.kubeClusterNames()), prose.Count(len(entries), "entry", "entries"), strings.Join(listed, ", ")),
		Remedy: "if that is not intended, limit each entry to one cluster, which takes its ID from the pods of the " +
			"others. Change a managed entry in its file or resource, and apply a file with --prune. " +
			"For any other entry, run: `countersign entry update ID --add-selector k8s:cluster:NAME`",
	})
}

// crossesClusters reports whether pods of different registered clusters can get the same ID from an entry.
func (p *plan) crossesClusters(e *identity.Entry) bool {
	return selectsPodsOfAnyCluster(e) && !strings.Contains(e.SPIFFEID, "{k8s:cluster}") &&
		len(p.kubeClusterNames()) > 1
}

func selectsPodsOfAnyCluster(e *identity.Entry) bool {
	return namesPods(e) && !slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		return slices.Contains([]string{"k8s:cluster", "k8s:pod-uid", "agent:kube-cluster", "agent:id"}, s.Name())
	})
}

// kubeClusterNames reads the clusters once, however many entries are examined.
func (p *plan) kubeClusterNames() []string {
	if p.kubeNames == nil {
		p.kubeNames = []string{}
		for _, k := range p.view.KubeClusters() {
			p.kubeNames = append(p.kubeNames, k.Name)
		}
	}
	return p.kubeNames
}

// examineLabelEntries finds the entries that need a kubeconfig which the cluster lacks. Such an entry is rejected if it
// comes after the cluster.
func (p *plan) examineLabelEntries(k *identity.KubeCluster) {
	if k.Kubeconfig != "" {
		return
	}

	var ids []string
	all, _ := p.view.Entries("", 0)
	for _, e := range all {
		if !e.Expired(p.now) && e.NamesFacts() && identity.KubeClusterOf(e.Selectors) == k.Name {
			ids = append(ids, e.ID)
		}
	}
	p.warnOf(Caution, warning.MatchesNobody, "these entries select pod labels or owners in this cluster, and cannot "+
		"match without a kubeconfig: %s. Give the cluster a kubeconfig, or join it", ids)
}

// examineLabelSelectors lets check find the entries that examineLabelEntries has warned of.
func (p *plan) examineLabelSelectors(e *identity.Entry) {
	if !e.NamesFacts() {
		return
	}
	if k, ok := p.view.KubeCluster(identity.KubeClusterOf(e.Selectors)); ok && k.Kubeconfig == "" {
		p.Warn(warning.MatchesNobody, "this entry matches no workload now, because it selects pod labels or owners, "+
			"and Kubernetes cluster %s is registered without a kubeconfig", k.Name)
	}
}

// examineIssuers finds the identity providers that have one of the cluster's issuers. Such a provider is rejected if it
// comes after the cluster.
func (p *plan) examineIssuers(k *identity.KubeCluster) {
	for _, provider := range p.view.Providers() {
		if slices.Contains(k.Issuers(), provider.Issuer) {
			p.Warn(warning.SameIssuer, "identity provider %s has the same issuer as this Kubernetes cluster, so you "+
				"can no longer change that provider, and its entries do not match the cluster's pods. Select the "+
				"pods with \"k8s:\" selectors instead", provider.Name)
		}
	}
}
