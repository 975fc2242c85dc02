package controller

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/predicate"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// SecretSource reads secrets for SecretSyncs.
type SecretSource interface {
	// ReadForSync must decide by the policies for the identities that the sorted selectors have, refuse guarded and
	// reserved names, and write an audit record that names the resource before it returns a value. If have is the ID
	// of the newest version, it returns no value and writes no record. until is when the answer ends by time, or zero.
	// A fault that may pass must wrap identity.ErrUnavailable; any other error withdraws the value.
	// A source that sets Secret.Receipt gets it back within have: see package secrets/secretcopy.
	ReadForSync(ctx context.Context, resource string, sel []identity.Selector,
		name, have string) (s *secretv1.Secret, until time.Time, err error)
}

// syncsAtOnce is how many SecretSyncs are worked on at a time.
const syncsAtOnce = 8

// addSecretSyncs adds the controller of SecretSyncs.
func addSecretSyncs(ctx context.Context, mgr ctrl.Manager, cfg *Config, changes *feed) error {
	c := mgr.GetClient()
	if err := checkSyncAccess(ctx, c); err != nil {
		return err
	}
	r := newSecretSyncs(cfg, c)
	byNamespace := handler.EnqueueRequestsFromMapFunc(func(ctx context.Context, o client.Object) []ctrl.Request {
		return r.selected(ctx, func(*v1alpha1.SecretSync) bool { return true }, client.InNamespace(o.GetName()))
	})
	var kick kicker
	changes.on(func(all []identity.Change) {
		if concerned := syncsConcerned(all); concerned != nil {
			for _, req := range r.selected(ctx, concerned) {
				kick.kickRequest(req)
			}
		}
	})
	return ctrl.NewControllerManagedBy(mgr).Named("secretsync").
		For(&v1alpha1.SecretSync{}, builder.WithPredicates(specOnly())).
		WatchesMetadata(namespaceMeta(), byNamespace, builder.WithPredicates(predicate.LabelChangedPredicate{})).
		WatchesRawSource(kick.source()).WithOptions(options(syncsAtOnce)).Complete(r)
}

func namespaceMeta() *metav1.PartialObjectMetadata {
	return &metav1.PartialObjectMetadata{TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "Namespace"}}
}

// checkSyncAccess says why SecretSyncs cannot be followed. The rights to Secrets are not checked, because an
// installation may grant them in some namespaces only; their lack shows in the resource's condition.
func checkSyncAccess(ctx context.Context, c client.Client) error {
	_, err := c.RESTMapper().RESTMapping(schema.GroupKind{Group: v1alpha1.Group, Kind: "SecretSync"}, v1alpha1.Version)
	if meta.IsNoMatchError(err) {
		return fmt.Errorf("%w: the SecretSync CRD is not installed (Helm does not add CRDs in an upgrade). To "+
			"install it, run: `kubectl apply --server-side -f deploy/chart/crds/secretsyncs.yaml`",
			identity.ErrPrecondition)
	} else if err != nil {
		return fmt.Errorf("%w: asking the API server for its resource types: %v", identity.ErrUnavailable, err)
	}
	lacking, err := lackingOf(ctx, c, []right{
		{verb: "list", group: v1alpha1.Group, resource: "secretsyncs"},
		{verb: "watch", group: v1alpha1.Group, resource: "secretsyncs"},
		{verb: "patch", group: v1alpha1.Group, resource: "secretsyncs/status"},
		{verb: "list", resource: "namespaces"}, {verb: "watch", resource: "namespaces"},
	})
	if len(lacking) > 0 {
		return errLacking(lacking)
	}
	return err
}

// syncsConcerned returns a test for the resources that the changes may concern, or nil if they concern none.
func syncsConcerned(all []identity.Change) func(*v1alpha1.SecretSync) bool {
	names := map[string]bool{}
	for _, c := range all {
		if c.Reset || c.SecretPolicy != "" || c.KubeCluster != "" || c.OldEntry != nil || c.NewEntry != nil {
			return func(*v1alpha1.SecretSync) bool { return true }
		}
		if c.Secret != "" {
			names[c.Secret] = true
		}
	}
	if len(names) == 0 {
		return nil
	}
	return func(s *v1alpha1.SecretSync) bool {
		return slices.ContainsFunc(s.Spec.Items, func(i v1alpha1.SecretItem) bool {
			name, _, _ := strings.Cut(i.Secret, "#")
			return names[name]
		})
	}
}

// selected returns the cached resources that pass a test.
func (r *secretSyncs) selected(ctx context.Context, test func(*v1alpha1.SecretSync) bool,
	opts ...client.ListOption) (out []ctrl.Request) {
	var list v1alpha1.SecretSyncList
	if r.client.List(ctx, &list, append(opts, client.UnsafeDisableDeepCopy)...) != nil {
		return nil // the cache is not ready: the watch will enqueue them
	}
	for i := range list.Items {
		if s := &list.Items[i]; test(s) {
			out = append(out, ctrl.Request{NamespacedName: client.ObjectKeyFromObject(s)})
		}
	}
	return out
}
