package controller

import (
	"fmt"
	"slices"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/controller-runtime/pkg/client"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/servertest/accessmodel"
	"countersign.io/countersign/server/servertest/world"
)

// modelWorld is a controller of the access model's cluster c1, which writes to the model's real member.
type modelWorld struct {
	*spireWorld
	m *accessmodel.Model

	// spiffeID is nil while it does not exist. The lists have the entries that the two resources ask for.
	spiffeID                 *unstructured.Unstructured
	identityAsks, spiffeAsks []any
}

var modelFlags = accessmodel.NewFlags()

func TestAccessModel(t *testing.T) {
	accessmodel.Run(t, modelFlags, 3, func(t *testing.T, m *accessmodel.Model) func() {
		m.Resources = true
		w := &modelWorld{spireWorld: newSPIREWorld(t), m: m}
		cfg := w.ids.cfg
		cfg.Cluster = world.Cluster
		cfg.Admin, cfg.Preview = adminv1.NewAdminClient(m.Root), adminv1.NewPreviewClient(m.Root)
		*w.ids = *newIdentities(cfg, w.ids.reader.(client.WithWatch), kubeClusters(cfg.Admin, 0), w.ids.partner, 0,
			func(string) {})
		w.delete(spirePod("shop", "web-1", "", nil))
		w.delete(spirePod("shop", "db-1", "", nil))
		w.delete(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "spire"}})
		for _, pod := range modelPods() {
			w.create(pod)
		}
		w.restart()

		// Random steps rarely leave a denied ID on pods that no other entry matches, which checkNewPods needs.
		m.Try(accessmodel.Change{Text: "deny /t/*", Do: func(...string) error {
			_, err := m.Local.SetSecretPolicy(t.Context(), &adminv1.SecretPolicy{
				Prefix: "shop/", Id: world.SecretsTD + "/t/*", Deny: true,
			})
			return err
		}})
		w.reconcile(w.editSPIFFEID())
		return w.step
	})
}

// modelPods returns the model's pods in c1. Each has its account as the label app.
func modelPods() (all []*corev1.Pod) {
	for _, account := range []string{"web", "job", "other"} {
		for _, node := range []string{"n1", "n2"} {
			all = append(all, spirePod("shop", "c1-"+account+"-"+node, account, map[string]string{"app": account}))
		}
	}
	return all
}

func (w *modelWorld) step() {
	w.reconcile(accessmodel.Pick(w.m, w.editIdentity, w.editSPIFFEID, w.editSPIFFEID, func() string {
		w.restart()
		return "restart the controller"
	})())
}

// reconcile lets the controller follow the edit that the text describes, and checks the result.
func (w *modelWorld) reconcile(text string) {
	w.m.Try(accessmodel.Change{
		Text: text, Put: slices.Concat(w.identityAsks, w.spiffeAsks), InFull: true, ByOwner: true,
		Do: func(...string) error {
			// A resource reports its own refusal, and what it withdraws meanwhile must open nothing either.
			_, _ = w.follow(&v1alpha1.WorkloadIdentity{ObjectMeta: metav1.ObjectMeta{Name: "model"}})
			w.r.applyChanges([]identity.Change{{SecretPolicy: "/"}})
			w.queue = []string{requestStatic, requestSPIFFEIDs}
			for ; len(w.queue) > 0; w.queue = w.queue[1:] {
				_, _ = w.r.Reconcile(w.t.Context(), requestFor(w.queue[0]))
			}
			w.said()
			return nil
		},
	})
	w.checkNewPods(text)
}

func (w *modelWorld) editIdentity() string {
	next := &v1alpha1.WorkloadIdentity{ObjectMeta: metav1.ObjectMeta{Name: "model"}}
	exists := w.there(next)
	switch {
	case !next.DeletionTimestamp.IsZero():
		return "retry the deletion of the WorkloadIdentity"
	case exists && accessmodel.Pick(w.m, true, false):
		w.delete(next)
		w.identityAsks = nil
		return "delete the WorkloadIdentity"
	}

	namespaces := accessmodel.Pick(w.m, []string{"shop"}, []string{"shop", "lab"}, []string{"lab"})
	next.Spec = v1alpha1.WorkloadIdentitySpec{
		SPIFFEIDTemplate: world.SecretsTD + accessmodel.Pick(w.m, "/t/{k8s:ns}/{k8s:sa}", "/u/{k8s:ns}/{k8s:sa}"),
		KeepDefaultID:    accessmodel.Pick(w.m, "", "", "First", "Last"),
		NamespaceSelector: &metav1.LabelSelector{MatchExpressions: []metav1.LabelSelectorRequirement{
			{Key: nameLabel, Operator: metav1.LabelSelectorOpIn, Values: namespaces},
		}},
	}
	w.identityAsks = nil
	if slices.Contains(namespaces, "shop") {
		w.identityAsks = []any{&identity.Entry{
			SPIFFEID: next.Spec.SPIFFEIDTemplate, Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:shop"},
		}}
	}
	if exists {
		w.update(next)
	} else {
		w.create(next)
	}
	return fmt.Sprintf("put the WorkloadIdentity %+v", next.Spec)
}

func (w *modelWorld) editSPIFFEID() string {
	if w.spiffeID != nil && accessmodel.Pick(w.m, true, false, false) {
		w.delete(w.spiffeID)
		w.spiffeID, w.spiffeAsks = nil, nil
		return "delete the ClusterSPIFFEID"
	}

	folder := world.SecretsTD + accessmodel.Pick(w.m, "/t/", "/t/", "/u/")
	apps := accessmodel.Pick(w.m, []string{"web"}, []string{"job"}, []string{"web", "job"})
	spec := fmt.Sprintf(`spiffeIDTemplate: '%s{{ index .PodMeta.Labels "app" }}', `+
		`podSelector: {matchExpressions: [{key: app, operator: In, values: [%s, %s]}]}`,
		folder, apps[0], apps[len(apps)-1])
	w.spiffeAsks = nil
	for _, app := range apps {
		w.spiffeAsks = append(w.spiffeAsks, &identity.Entry{
			SPIFFEID:  folder + app,
			Selectors: []identity.Selector{"k8s:cluster:c1", identity.Selector("k8s:sa:" + app)},
		})
	}
	if w.spiffeID == nil {
		w.spiffeID = w.add(kindSPIFFEID, "model", spec)
	} else {
		w.spiffeID.Object["spec"] = spireObject(w.t, kindSPIFFEID, "model", 0, spec).Object["spec"]
		w.update(w.spiffeID)
	}
	return "put the ClusterSPIFFEID " + spec
}

// checkNewPods requires that a replica which the controller has not seen does not use the default ID to read a secret
// that is denied to the ID of the others.
func (w *modelWorld) checkNewPods(after string) {
	idsOf := func(account, uid string) []string {
		selectors := accessmodel.PodSelectors(world.Cluster, account, "n1", uid)
		ids, _, _ := w.m.Services.Issuance.Identities(selectors, time.Now()) // a refusal means no ID
		if uid == "new" && len(w.m.State.Match(selectors)) > 0 {
			return nil // another entry asks for these
		}
		return ids
	}
	for _, account := range []string{"web", "job"} {
		seen := w.m.State.DecideSecret(idsOf(account, "c1-"+account+"-n1"), "shop/a", secret.Read)
		unseen := idsOf(account, "new")
		if seen.Policy != nil && seen.Policy.Deny && w.m.State.DecideSecret(unseen, "shop/a", secret.Read).Allowed &&
			slices.ContainsFunc(w.spiffeAsks, func(e any) bool { return e.(*identity.Entry).SPIFFEID == seen.ID }) {
			w.t.Fatalf("after %q, a new pod has %q and reads a secret that %s is denied", after, unseen, seen.ID)
		}
	}
}
