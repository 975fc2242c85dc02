package controller

import (
	"context"
	"errors"
	"testing"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	"countersign.io/countersign/controller/v1alpha1"
)

// TestStaleCachePinsNothing: the cache of a new leader goes through versions that the last leader has applied.
func TestStaleCachePinsNothing(t *testing.T) {
	w := newKubeWorld(t)
	obj := partnerDomain()
	obj.Finalizers = []string{finalizer}
	var versions []*v1alpha1.FederatedTrustDomain
	keep := func() { versions = append(versions, obj.DeepCopyObject().(*v1alpha1.FederatedTrustDomain)) }
	w.create(obj)
	keep()
	w.settles(obj, reasonReady)
	keep()
	obj.Spec.InitialBundle = "bundle number two"
	w.update(obj)
	keep()
	w.settles(obj, reasonReady)
	keep()
	w.fed.all["partner.org"].Sequence = 99 // fetched since

	var cached *v1alpha1.FederatedTrustDomain
	cache := interceptor.NewClient(w.c.(client.WithWatch), interceptor.Funcs{
		Get: func(_ context.Context, _ client.WithWatch, _ client.ObjectKey, o client.Object,
			_ ...client.GetOption) error {
			*o.(*v1alpha1.FederatedTrustDomain) = *cached
			return nil
		},
	})
	next := newFederations(w.ids.cfg, federationsOf(w.fed, 0), w.c)
	w.federations = followFederations(cache, w.c, w.events, statusEvery, next)
	for i := range versions {
		cached = versions[i]
		if _, err := w.follow(obj); err != nil || w.fed.pinned != 2 || len(w.said()) > 0 {
			t.Errorf("with version %d in the cache: %v, and %d bundles were pinned", i, err, w.fed.pinned)
		}
	}
	if obj.Status.Sequence != 99 {
		t.Errorf("the status is %+v", obj.Status)
	}
}

func TestFailedStatusWritePinsOnce(t *testing.T) {
	w := newKubeWorld(t)
	obj := partnerDomain()
	w.create(obj)
	working := w.federations.client
	w.federations.client = interceptor.NewClient(w.c.(client.WithWatch), interceptor.Funcs{
		SubResourcePatch: func(context.Context, client.Client, string, client.Object, client.Patch,
			...client.SubResourcePatchOption) error {
			return errors.New("etcd is full")
		},
	})
	if _, err := w.follow(obj); err == nil {
		t.Fatal("the status was written")
	}
	w.federations.client = working
	w.settles(obj, reasonReady)
	if w.fed.pinned != 1 || obj.Status.PinnedBundle != pinOf(obj.Spec.InitialBundle) {
		t.Errorf("pinned %d times, status %+v", w.fed.pinned, obj.Status)
	}
}

// TestStaleCacheOfSPIREPinsNothing: the cache of a new leader first lacks the resource, and then its last edit.
func TestStaleCacheOfSPIREPinsNothing(t *testing.T) {
	w := newSPIREWorld(t)
	o := w.add(kindFederation, "b", "trustDomain: b.org, bundleEndpointURL: 'https://b/', "+
		"trustDomainBundle: bundle one, bundleEndpointProfile: {type: https_web}")
	edit := func(bundle string) {
		o.Object["spec"].(map[string]any)["trustDomainBundle"] = bundle
		w.update(o)
	}
	first := *o.DeepCopy()
	edit("bundle two")
	w.settle()

	w.restart()
	for _, cached := range [][]unstructured.Unstructured{nil, {first}} {
		w.r.reader = interceptor.NewClient(w.c.(client.WithWatch), interceptor.Funcs{
			List: func(_ context.Context, _ client.WithWatch, list client.ObjectList, _ ...client.ListOption) error {
				list.(*unstructured.UnstructuredList).Items = cached
				return nil
			},
		})
		if _, err := w.r.Reconcile(t.Context(), requestFor(requestFederations)); err != nil {
			t.Fatal(err)
		}
	}
	w.r.reader = w.c
	if w.settle(); w.fed.pinned != 1 || w.fed.all["b.org"] == nil {
		t.Errorf("%d bundles were pinned, and the federations are %v", w.fed.pinned, w.fed.all)
	}

	w.r.live = nil // it is not asked again
	edit("bundle three")
	if w.settle(); w.fed.pinned != 2 {
		t.Errorf("after an edit, %d bundles were pinned", w.fed.pinned)
	}
}
