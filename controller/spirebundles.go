package controller

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/identity"
)

// SPIRE neither creates nor updates an entry whose federatesWith names a trust domain without a bundle. It leaves an
// existing entry as it is. We do the same, so a typing error or the end of a federation cuts off no running pod.

// knownBundles returns the trust domains whose bundles the members have. If they have changed since the last call, it
// enqueues the resources that may name them.
func (r *spireResources) knownBundles(ctx context.Context) (map[string]bool, error) {
	all, err := r.partner.all.get(ctx)
	if err != nil {
		return nil, err
	}
	known := map[string]bool{r.cfg.TrustDomain.Name(): true}
	for _, f := range all {
		if hasBundle(f) {
			known[f.TrustDomain] = true
		}
	}
	if r.bundles != nil && !maps.Equal(known, r.bundles) {
		r.enqueue(requestSPIFFEIDs)
		r.enqueue(requestStatic)
	}
	r.bundles = known
	return known, nil
}

// checkBundles returns a refusal if one of the trust domains has no bundle. Invalid names are left to other checks.
func (r *spireResources) checkBundles(ctx context.Context, federatesWith []string) (refusal, err error) {
	if len(federatesWith) == 0 {
		return nil, nil
	}
	known, err := r.knownBundles(ctx)
	if err != nil {
		return nil, err
	}
	var lacking []string
	for _, name := range federatesWith {
		if td, err := spiffeid.TrustDomainFromString(name); err == nil && !known[td.Name()] {
			lacking = append(lacking, td.Name())
		}
	}
	if len(lacking) == 0 {
		return nil, nil
	}
	return fmt.Errorf("the members have no bundle for %.400s (in federatesWith), so this resource gets no new "+
		"entries. Add a ClusterFederatedTrustDomain, or check \"countersign federation list\"",
		strings.Join(lacking, ", ")), nil
}

// keptForPod returns the settings that one of the resource's present entries gives to the pod, with the ID and the
// selectors of want. It returns nil if the pod does not have that ID yet.
func keptForPod(held entriesByPod, pod *corev1.Pod, known traits, want *identity.Entry) *identity.Entry {
	fill := strings.NewReplacer(saPart, pod.Spec.ServiceAccountName, "{k8s:pod-name}", pod.Name,
		"{k8s:pod-uid}", string(pod.UID))
	lacks := func(s identity.Selector) bool { return !known.has(s) && !slices.Contains(want.Selectors, s) }
	return keptAs(want, held.find(pod, func(e *identity.Entry) bool {
		return fill.Replace(e.SPIFFEID) == want.SPIFFEID && !slices.ContainsFunc(e.Selectors, lacks)
	}))
}

// keptAs returns held with the ID and the selectors of want. It returns nil if held is nil, or has another hint, for
// which no rivals were looked for.
func keptAs(want, held *identity.Entry) *identity.Entry {
	if held == nil || held.Hint != want.Hint {
		return nil
	}
	e := *held
	e.ID, e.Revision, e.CreatedAt = "", 0, time.Time{}
	e.SPIFFEID, e.Selectors = want.SPIFFEID, want.Selectors
	return &e
}
