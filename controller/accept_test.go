package controller

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/event"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// refusal is the member's answer to a record with a side effect. Any name accepts it.
func (f *fakeMember) refusal(ctx context.Context, record any) error {
	sent, _ := metadata.FromOutgoingContext(ctx)
	if f.sideEffect == nil || !f.sideEffect(record) || len(sent.Get(callmeta.AcceptHeader)) > 0 {
		return nil
	}
	return api.ToStatus(fmt.Errorf("%w: %w: a deny is lifted. Accept it by %s", identity.ErrPrecondition,
		errcode.ErrSideEffect, callmeta.AcceptsBy(metadata.NewIncomingContext(ctx, sent))))
}

func (f *fakeMember) changeTo(ctx context.Context, record any) error {
	if err := f.refusal(ctx, record); err != nil {
		return err
	}
	return f.change()
}

type fakePreview struct {
	adminv1.PreviewClient // nil: other methods are not called
	member                *fakeMember
}

func (f fakePreview) CreateEntry(ctx context.Context, e *adminv1.Entry,
	_ ...grpc.CallOption) (*adminv1.PreviewResponse, error) {
	return &adminv1.PreviewResponse{}, f.member.refusal(ctx, e)
}

func (f fakePreview) UpdateEntry(ctx context.Context, e *adminv1.Entry,
	_ ...grpc.CallOption) (*adminv1.PreviewResponse, error) {
	return f.CreateEntry(ctx, e)
}

func accept(o metav1.Object, names string) {
	o.SetAnnotations(map[string]string{callmeta.AcceptAnnotation: names})
}

func TestRefusedIdentityGainsNothingAndWithdraws(t *testing.T) {
	w := newKubeWorld(t)
	w.member.sideEffect = func(record any) bool {
		return slices.Contains(record.(*adminv1.Entry).Selectors, "k8s:pod-label:app:denied")
	}
	obj := webIdentity()
	choose := func(apps ...string) {
		obj.Spec.PodSelector = &metav1.LabelSelector{MatchExpressions: []metav1.LabelSelectorRequirement{
			{Key: "app", Operator: metav1.LabelSelectorOpIn, Values: apps},
		}}
	}
	wantEntries := func(want ...string) {
		t.Helper()
		var got []string
		for _, e := range w.member.entries {
			app := strings.TrimPrefix(e.Selectors[len(e.Selectors)-1], "k8s:pod-label:app:")
			got = append(got, fmt.Sprint(app, e.FederatesWith))
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("entries = %q, want %q", got, want)
		}
	}

	choose("old", "web")
	obj.Spec.FederatesWith = []string{"a.org", "b.org"}
	w.create(obj)
	w.settles(obj, reasonReady)
	wantEntries("old[a.org b.org]", "web[a.org b.org]")

	choose("added", "denied", "web")
	obj.Spec.FederatesWith = []string{"b.org", "c.org"}
	w.update(obj)
	w.settles(obj, reasonRefused, "a deny is lifted", "by annotation")
	wantEntries("web[b.org]")

	changes := w.member.changes
	accept(obj, "no-such-name, \n")
	w.update(obj)
	w.settles(obj, reasonRefused)
	if w.member.changes != changes {
		t.Errorf("another look at the refused resource made %d changes", w.member.changes-changes)
	}

	before := obj.DeepCopyObject().(metav1.Object)
	accept(obj, "expired, default-id-lost")
	w.update(obj)
	w.settles(obj, reasonReady)
	wantEntries("added[b.org c.org]", "denied[b.org c.org]", "web[b.org c.org]")

	unaccepted := webIdentity()
	unaccepted.SetAnnotations(before.GetAnnotations())
	unaccepted.UID, unaccepted.Generation = obj.UID, obj.Generation
	if !specOnly().Update(event.UpdateEvent{ObjectOld: unaccepted, ObjectNew: obj}) {
		t.Error("a new annotation does not start a reconciliation")
	}
}

func TestRefusedIDStaysRefused(t *testing.T) {
	const oldID, newID = "spiffe://example.org/apps/{k8s:ns}/old", "spiffe://example.org/apps/{k8s:ns}/new"
	for name, end := range map[string]func(*kubeWorld, *v1alpha1.WorkloadIdentity){
		"accepted":     func(_ *kubeWorld, obj *v1alpha1.WorkloadIdentity) { accept(obj, "id-changed") },
		"edited back":  func(_ *kubeWorld, obj *v1alpha1.WorkloadIdentity) { obj.Spec.SPIFFEIDTemplate = oldID },
		"deny deleted": func(w *kubeWorld, _ *v1alpha1.WorkloadIdentity) { w.member.sideEffect = nil },
	} {
		t.Run(name, func(t *testing.T) {
			w := newKubeWorld(t)
			w.member.sideEffect = func(record any) bool { // Like a member, it compares an entry with the stored one.
				e := record.(*adminv1.Entry)
				stored := w.member.entries[e.Id]
				return stored.GetSpiffeId() == oldID && e.SpiffeId != oldID &&
					slices.Contains(stored.Selectors, "k8s:pod-label:app:web")
			}
			wantIDs := func(app string, want ...string) {
				t.Helper()
				pod := []string{"k8s:cluster:main", "k8s:pod-label:app:" + app}
				var got []string
				for _, e := range w.member.entries {
					if len(inBoth(e.Selectors, pod)) == len(e.Selectors) {
						got = append(got, e.SpiffeId)
					}
				}
				if !slices.Equal(got, want) {
					t.Errorf("the pods of %s get %q, want %q", app, got, want)
				}
			}

			obj := webIdentity()
			obj.Spec.SPIFFEIDTemplate = oldID
			obj.Spec.PodSelector = &metav1.LabelSelector{MatchExpressions: []metav1.LabelSelectorRequirement{
				{Key: "app", Operator: metav1.LabelSelectorOpIn, Values: []string{"db", "web"}},
			}}
			w.create(obj)
			w.settles(obj, reasonReady)

			obj.Spec.SPIFFEIDTemplate = newID
			w.update(obj)
			w.settles(obj, reasonRefused, "a deny is lifted")
			changes := w.member.changes
			w.settles(obj, reasonRefused, "a deny is lifted")

			// The controller restarts.
			w.ids = newIdentities(w.ids.cfg, w.c.(client.WithWatch), w.ids.kube, w.ids.partner, 0, func(string) {})
			w.identities = followIdentities(w.c, w.c, w.events, defaultResync, w.ids)
			w.settles(obj, reasonRefused, "a deny is lifted")
			wantIDs("db")
			wantIDs("web")
			if grants := w.ids.entries.within("spiffe://example.org/apps/*"); len(grants) > 0 {
				t.Errorf("Intentions count %d entries as grants, want none", len(grants))
			}
			if w.member.changes != changes {
				t.Errorf("further looks at the refused resource made %d changes", w.member.changes-changes)
			}

			end(w, obj)
			w.update(obj)
			w.settles(obj, reasonReady, "2 entries")
			wantIDs("db", obj.Spec.SPIFFEIDTemplate)
			wantIDs("web", obj.Spec.SPIFFEIDTemplate)
		})
	}
}

func TestRefusedClusterGainsNothingAndWithdraws(t *testing.T) {
	w := newKubeWorld(t)
	w.member.sideEffect = func(record any) bool { return record.(*adminv1.KubeCluster).Audience == "api" }
	obj := eastCluster()
	obj.Spec.Audience = "api"
	w.create(obj)
	w.settles(obj, reasonRefused, "a deny is lifted")
	if k := w.member.clusters["east"]; k != nil {
		t.Fatalf("the refused cluster is registered as %v", k)
	}

	obj.Spec.Audience, obj.Spec.AgentAccounts = "countersign", []string{"a/kept", "a/stolen"}
	w.update(obj)
	w.settles(obj, reasonReady)

	obj.Spec.Audience, obj.Spec.AgentAccounts = "api", []string{"a/kept", "a/new"}
	w.update(obj)
	changes := w.member.changes
	w.settles(obj, reasonRefused)
	w.settles(obj, reasonRefused)
	k := w.member.clusters["east"]
	if k.Audience != "countersign" || !slices.Equal(k.AgentAccounts, []string{"a/kept"}) ||
		w.member.changes != changes+1 {
		t.Errorf("after %d changes the cluster is %v, want one that only drops a/stolen", w.member.changes-changes, k)
	}

	accept(obj, "api-server-audience")
	w.update(obj)
	w.settles(obj, reasonReady)
}

func TestSPIREResourceAcceptsByAnnotation(t *testing.T) {
	w := newSPIREWorld(t)
	w.member.sideEffect = func(any) bool { return true }
	o := w.add(kindSPIFFEID, "db", `spiffeIDTemplate: "spiffe://example.org/db", podSelector: {matchLabels: {app: db}}`)
	if said := w.has(); !strings.Contains(said, "a deny is lifted") {
		t.Errorf("events = %s, want the refusal", said)
	}

	accept(o, "default-id-lost")
	w.update(o)
	w.has("/db k8s:ns:shop k8s:pod-label:app:db", "/db k8s:ns:spire k8s:pod-label:app:db")
}
