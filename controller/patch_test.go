package controller

import (
	"context"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/interceptor"

	"countersign.io/countersign/controller/v1alpha1"
)

// TestStaleStatusIsNotWritten: a lagging cache does not undo what another leader has recorded.
func TestStaleStatusIsNotWritten(t *testing.T) {
	w := newKubeWorld(t)
	f := &v1alpha1.FederatedTrustDomain{
		ObjectMeta: metav1.ObjectMeta{Name: "b", Finalizers: []string{finalizer}},
		Spec:       v1alpha1.FederatedTrustDomainSpec{TrustDomain: "b.org"},
	}
	w.create(f)
	stale := f.DeepCopyObject().(*v1alpha1.FederatedTrustDomain)
	f.Status.PinnedBundle = "newer"
	if err := w.c.Status().Update(t.Context(), f); err != nil {
		t.Fatal(err)
	}
	w.federations.client = interceptor.NewClient(w.c.(client.WithWatch), interceptor.Funcs{
		Get: func(_ context.Context, _ client.WithWatch, _ client.ObjectKey, o client.Object,
			_ ...client.GetOption) error {
			*o.(*v1alpha1.FederatedTrustDomain) = *stale
			return nil
		},
	})
	if res, err := w.follow(f); err != nil || res.RequeueAfter != catchUp || f.Status.PinnedBundle != "newer" {
		t.Errorf("the result is %+v, %v, and the status %+v", res, err, f.Status)
	}
}
