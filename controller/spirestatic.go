package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/config/importer/spire"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// staticEntry is a ClusterStaticEntry that has been read.
type staticEntry struct {
	staticEntrySpec
	object *unstructured.Unstructured
	owner  string
	// fault is why it gives nothing, and noBundle why it gives nothing new. It still holds its hint.
	fault, noBundle error
	withheld        error // why one of its entries is missing
	entries         int   // how many the members are to have
}

// readStaticEntries leaves out duplicates, as SPIRE does.
func (r *spireResources) readStaticEntries(ctx context.Context,
	all []*unstructured.Unstructured) (out []*staticEntry, err error) {
	first := map[string]string{} // the names by ID, parent and selectors
	for _, o := range all {
		s := &staticEntry{object: o, owner: kindStatic.owner(r.cfg.Cluster, o.GetName())}
		s.fault = readSpec(o, &s.staticEntrySpec)
		s.SPIFFEID, s.ParentID = r.wholeID(s.SPIFFEID), r.wholeID(s.ParentID)
		key := fmt.Sprintf("%q %q %q", s.SPIFFEID, s.ParentID, slices.Sorted(slices.Values(s.Selectors)))
		if older := first[key]; older != "" {
			r.sayOutcome(o, "", cmp.Or(s.fault, fmt.Errorf("the older resource %s has the same spiffeID, parentID "+
				"and selectors, and takes precedence, as in SPIRE", older)), nil)
			continue
		}
		if s.noBundle, err = r.checkBundles(ctx, s.FederatesWith); err != nil {
			return nil, err
		}
		out, first[key] = append(out, s), o.GetName()
	}
	return out, nil
}

// wholeID adds the trust domain to a bare path, as SPIRE's controller manager does.
func (r *spireResources) wholeID(id string) string {
	if strings.HasPrefix(id, "/") {
		return r.cfg.TrustDomain.IDString() + id
	}
	return id
}

// putStaticEntries translates all ClusterStaticEntries together, because one may be the parent of another.
func (r *spireResources) putStaticEntries(ctx context.Context, objects []*unstructured.Unstructured) error {
	all, err := r.readStaticEntries(ctx, objects)
	if err != nil {
		return err
	}
	results, err := r.translate(all, func(s *staticEntry) bool { return s.fault != nil })
	if err != nil {
		return err
	}
	// Only these may be created or updated: a parent without a bundle gives nothing new to the entries below it.
	allowed := results
	if slices.ContainsFunc(all, func(s *staticEntry) bool { return s.noBundle != nil }) {
		allowed, err = r.translate(all, func(s *staticEntry) bool { return s.fault != nil || s.noBundle != nil })
		if err != nil {
			return err
		}
	}
	r.setStaticRivals(all, results)
	var hints []string
	for _, s := range all {
		hints = append(hints, s.Hint)
	}
	if err := r.entries.fresh(ctx); err != nil {
		return err
	}
	rivals, owners := r.foreignRivals(hints), r.entries.owners(kindStatic.owner(r.cfg.Cluster, ""))
	var want []*identity.Entry
	declared := map[string]declaration{}
	for i, s := range all {
		declared[s.owner] = declaration{s.SPIFFEID, acceptedBy(s.object)}
		want = append(want, r.allowedEntries(s, results[i].Entries, allowed[i].Entries, rivals[s.Hint])...)
		owners = append(owners, s.owner)
	}
	slices.Sort(owners)
	refused, err := r.sync(ctx, slices.Compact(owners), want, declared)
	if err != nil {
		return err
	}
	for i, s := range all {
		if len(results[i].Entries) > len(allowed[i].Entries) {
			results[i].LeftOut = append(results[i].LeftOut, "no new entries are created under a parent "+
				"ClusterStaticEntry, because the parent's federatesWith lists a trust domain without a bundle")
		}
		r.sayStaticOutcome(s, &results[i], refused[s.owner])
	}
	return nil
}

// translate returns a result for each resource. A refused one is nobody's parent.
func (r *spireResources) translate(all []*staticEntry, refused func(*staticEntry) bool) ([]spire.Translated, error) {
	declared := make([]spire.Declared, len(all))
	for i, s := range all {
		declared[i] = r.declaredBy(s)
		declared[i].Refused = refused(s)
	}
	return spire.Translate(declared, spire.Options{
		TrustDomain: r.cfg.TrustDomain, Parents: r.cfg.SPIRE.Parents, Now: time.Now(),
		IgnoreAgentAccount: r.cfg.SPIRE.IgnoreAgentAccount,
	})
}

// allowedEntries returns those of a resource's translated entries that SPIRE would serve, and sets s.withheld.
// An entry that is not among writable is only kept.
func (r *spireResources) allowedEntries(s *staticEntry,
	translated, writable, rivals []*identity.Entry) (out []*identity.Entry) {
	if s.fault != nil {
		return nil
	}
	present := r.entries.of(s.owner)
	for _, e := range translated {
		e.ManagedBy = s.owner
		alike := func(o *identity.Entry) bool {
			return o.SPIFFEID == e.SPIFFEID && slices.Equal(o.Selectors, e.Selectors)
		}
		var held *identity.Entry
		for _, old := range present {
			if alike(old) {
				held = old
			}
		}
		if err := checkSPIREEntry(r.cfg.TrustDomain, e); err != nil {
			s.withheld = err
		} else if rival := rivalOfStatic(e, held, rivals); rival != nil {
			s.withheld = errRival(rival)
		} else if s.noBundle == nil && slices.ContainsFunc(writable, alike) {
			out = append(out, e)
		} else if kept := keptAs(e, held); kept != nil {
			out = append(out, kept)
		}
	}
	s.entries = len(out)
	return out
}

// sayStaticOutcome takes the members' refusal of one of the resource's entries, or nil.
func (r *spireResources) sayStaticOutcome(s *staticEntry, result *spire.Translated, refusal error) {
	missing := result.LeftOut
	if s.withheld != nil {
		missing = append(missing, importer.Reason(s.withheld))
	}
	fault := cmp.Or(s.fault, refusal)
	less := reductions(s.Admin, s.Downstream, s.Selectors, s.X509SVIDTTL.Duration, s.JWTSVIDTTL.Duration)
	if text := inChartTerms(strings.Join(missing, "; ")); text != "" && s.entries == 0 {
		fault = cmp.Or(fault, errors.New(text))
	} else if text != "" {
		less = append(less, text)
	}
	good := "Countersign has created the entries for this resource"
	if result.Alias {
		good = "Countersign merges this node alias into its child entries"
	}
	r.sayOutcome(s.object, good, cmp.Or(fault, s.noBundle), less)
}

// declaredBy leaves out admin and downstream, and gives this kube cluster our name for it.
func (r *spireResources) declaredBy(s *staticEntry) spire.Declared {
	d := spire.Declared{
		Name: s.object.GetName(), Created: s.object.GetCreationTimestamp().Time,
		ID: s.SPIFFEID, Parent: s.ParentID, X509TTL: s.X509SVIDTTL.Duration, JWTTTL: s.JWTSVIDTTL.Duration,
		DNSNames: s.DNSNames, FederatesWith: s.FederatesWith, Hint: s.Hint, StoreSVID: s.StoreSVID,
	}
	const cluster = "k8s_psat:cluster:"
	for _, selector := range s.Selectors {
		if name := r.cfg.SPIRE.ClusterName; name != "" && selector == cluster+name {
			selector = cluster + r.cfg.Cluster
		}
		d.Selectors = append(d.Selectors, selector)
	}
	return d
}

// inChartTerms rewords a message of the importer.
func inChartTerms(text string) string {
	return strings.NewReplacer("--parent", "the chart's value spire.parents:",
		"give --ignore-agent-account", "set the chart's value spire.ignoreAgentAccount",
		"allow both identities with --shared-hints", "change one of the hints",
		"an entry that cannot be read", "a rejected ClusterStaticEntry",
		"usable entry in the file", "accepted ClusterStaticEntry").Replace(text)
}

// checkCaughtUp returns errBehind until the cached ClusterFederatedTrustDomains have once been those of the API server.
// A new cache may be older than what the last leader saw, and its catching up would look like an edit that pins a
// bundle again. From then on the cache only moves forward.
func (r *spireResources) checkCaughtUp(ctx context.Context, cached *unstructured.UnstructuredList) error {
	if r.caughtUp {
		return nil
	}
	current := &unstructured.UnstructuredList{}
	current.SetGroupVersionKind(kindFederation.gvk("List"))
	if err := r.live.List(ctx, current); err != nil {
		return err
	}
	specs := func(list *unstructured.UnstructuredList) map[types.UID]any {
		out := map[types.UID]any{}
		for i := range list.Items {
			out[list.Items[i].GetUID()] = list.Items[i].Object["spec"]
		}
		return out
	}
	if r.caughtUp = reflect.DeepEqual(specs(cached), specs(current)); !r.caughtUp {
		return errBehind
	}
	return nil
}

// putFederations gives each ClusterFederatedTrustDomain a federation, and deletes those of other resources.
func (r *spireResources) putFederations(ctx context.Context, all []*unstructured.Unstructured) (failure error) {
	wanted, exists := map[string]string{}, map[types.UID]bool{} // the trust domain by owner
	specs := make([]federationSpec, len(all))
	faults := make([]error, len(all))
	for i, o := range all {
		if faults[i], exists[o.GetUID()] = readSpec(o, &specs[i]), true; faults[i] == nil {
			specs[i].TrustDomain = strings.TrimPrefix(specs[i].TrustDomain, "spiffe://")
			wanted[kindFederation.owner(r.cfg.Cluster, o.GetName())] = specs[i].TrustDomain
		}
	}
	maps.DeleteFunc(r.pinned, func(uid types.UID, _ string) bool { return !exists[uid] })
	err := r.partner.deleteIf(ctx, func(owner, trustDomain string) bool {
		return strings.HasPrefix(owner, kindFederation.owner(r.cfg.Cluster, "")) && wanted[owner] != trustDomain
	})
	if err != nil {
		return err
	}
	for i, o := range all {
		if faults[i] == nil {
			faults[i] = r.federate(ctx, o, &specs[i])
		}
		switch {
		case errors.Is(faults[i], identity.ErrUnavailable):
			failure = cmp.Or(failure, faults[i])
		case errors.Is(faults[i], errStale):
			r.sayOutcome(o, "", nil, []string{faults[i].Error()})
		case faults[i] != nil: // the next pass tries again
			text := strings.Replace(faults[i].Error(), "initialBundle", "trustDomainBundle", 1)
			r.sayOutcome(o, "", errors.New(text), nil)
		default:
			r.sayOutcome(o, "Countersign federates with "+specs[i].TrustDomain, nil, nil)
		}
	}
	return failure
}

// federate pins trustDomainBundle when it creates the federation, and when it sees that field change. After a restart
// it keeps the stored bundle, which is at least as new.
func (r *spireResources) federate(ctx context.Context, o *unstructured.Unstructured, s *federationSpec) error {
	f := &v1alpha1.FederatedTrustDomain{Spec: v1alpha1.FederatedTrustDomainSpec{
		TrustDomain: s.TrustDomain, BundleEndpointURL: s.BundleEndpointURL, InitialBundle: s.TrustDomainBundle,
		Profile: s.BundleEndpointProfile.Type,
	}}
	if f.Spec.Profile == "https_spiffe" {
		f.Spec.EndpointSPIFFEID = s.BundleEndpointProfile.EndpointSPIFFEID
	}
	if _, seen := r.pinned[o.GetUID()]; !seen {
		r.pinned[o.GetUID()] = pinOf(s.TrustDomainBundle)
	}
	f.Status.PinnedBundle = r.pinned[o.GetUID()]
	got, err := r.partner.federate(ctx, f, kindFederation.owner(r.cfg.Cluster, o.GetName()))
	if err != nil {
		return err
	}
	r.pinned[o.GetUID()] = f.Status.PinnedBundle
	return r.partner.copyRefreshStatus(f, got)
}
