package effects

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file judges a Kubernetes cluster beside the other records. Either record of a pair may be written last, so each
// warning about a cluster needs a counterpart for the other record.

// maxCrossing is how many entries the notice about entries without a cluster lists.
const maxCrossing = 10

// changeKubeCluster judges the replacement of old by k. old is nil for a new cluster.
func (p *plan) changeKubeCluster(old, k *identity.KubeCluster) {
	p.compareScopeDefaults(old, k)
	if old == nil {
		p.refuseSharedEntries(k)
	}
	Examine(&p.Report, old, k, p.examineLabelEntries)
	Examine(&p.Report, old, k, p.examineIssuers)
	Examine(&p.Report, old, k, p.examineAudience)
}

// examineAudience refuses to let the tokens that pods have for their API server give SVIDs.
func (p *plan) examineAudience(k *identity.KubeCluster) {
	if vaultlogin.IsAPIServerAudience(k, k.Audience) {
		p.Refuse(warning.APIServerAudience, "%q looks like the audience of the API server. Any service that receives "+
			"a pod's default token could get the pod's SVIDs and guarded secrets, and agents and members would "+
			"receive credentials for Kubernetes. Use an audience such as countersign. For Vault clients, set %s "+
			"instead", k.Audience, vaultlogin.AudiencesSetting)
	}
}

// examineCrossing is the counterpart of refuseSharedEntries, for an entry that is written after the clusters.
func (p *plan) examineCrossing(e *identity.Entry) {
	if p.crossesClusters(e) {
		p.Refuse(warning.AnyCluster, "this entry gives %s to matching pods in every Kubernetes cluster (%s). To "+
			"limit it to one cluster, add the selector k8s:cluster:NAME, or agent:kube-cluster:NAME for the "+
			"processes of its nodes", e.SPIFFEID, Some(p.clustersOpenTo(e)))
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
		Severity: checks.Notice,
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
	return SharedByClusters(e, p.now) && len(p.clustersOpenTo(e)) > 1
}

// clustersOpenTo returns the names of the clusters that do not exclude an entry.
func (p *plan) clustersOpenTo(e *identity.Entry) []string {
	excludes := func(name string) bool { return p.view.Excludes(name, e) }
	return slices.DeleteFunc(slices.Clone(p.kubeClusterNames()), excludes)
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
