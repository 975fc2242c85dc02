package controller

import (
	"context"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/util/workqueue"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/event"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/manager"
	"sigs.k8s.io/controller-runtime/pkg/predicate"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// addResources adds the controllers of the custom resources.
func addResources(ctx context.Context, mgr ctrl.Manager, cfg *Config, changes *feed) error {
	c, live, recorder := mgr.GetClient(), mgr.GetAPIReader(), mgr.GetEventRecorder("countersign")
	api, err := client.NewWithWatch(cfg.REST, client.Options{
		Scheme: mgr.GetScheme(), Mapper: mgr.GetRESTMapper(), HTTPClient: mgr.GetHTTPClient(),
	})
	if err != nil {
		return err
	}
	var idKick, fedKick, kubeKick, ruleKick kicker
	kube := kubeClusters(cfg.Admin, longResync)
	partners := federationsOf(cfg.Federation, statusEvery-time.Second)
	ids := newIdentities(cfg, api, kube, partners, longResync, idKick.kick)
	rules := newIntentions(c, live, recorder, ids, ruleKick.kick)

	asked := builder.WithPredicates(specOnly()) // our own status writes need no reconciliation
	following := func(name string, obj client.Object, kick *kicker) *builder.Builder {
		return ctrl.NewControllerManagedBy(mgr).Named(name).For(obj, asked).WatchesRawSource(kick.source()).
			WithOptions(options(1))
	}
	err = ctrl.NewControllerManagedBy(mgr).Named("workloadidentity").Watches(&v1alpha1.WorkloadIdentity{},
		identityEvents(ids.claims), asked).
		WatchesRawSource(idKick.source()).WithOptions(options(manyAtOnce)).Complete(followIdentities(c, live,
		recorder, cfg.Resync, ids))
	if err == nil {
		err = following("federatedtrustdomain", &v1alpha1.FederatedTrustDomain{}, &fedKick).
			Complete(followFederations(c, live, recorder, min(cfg.Resync, statusEvery),
				newFederations(cfg, partners, live)))
	}
	if err == nil {
		err = following("kubecluster", &v1alpha1.KubeCluster{}, &kubeKick).Complete(followClusters(c, live, recorder,
			min(cfg.Resync, statusEvery), &clusters{cfg, kube, kubeStates(cfg.Admin, statusEvery-time.Second)}))
	}
	if err == nil {
		err = mgr.Add(ids.census)
	}
	if err == nil {
		err = mgr.Add(manager.RunnableFunc(func(ctx context.Context) error { return rules.start(ctx, mgr, &ruleKick) }))
	}
	if err != nil {
		return err
	}
	changes.on(func(all []identity.Change) {
		ids.entries.applyChanges(all)
		var reset, clusters bool
		var with []string // trust domains
		for _, c := range all {
			reset = reset || c.Reset
			clusters = clusters || c.KubeCluster != ""
			if c.Federation != "" {
				with = append(with, c.Federation)
			}
		}
		followed := ids.claims.list() // without resources, no request is needed
		if reset && len(followed) > 0 {
			_ = ids.entries.fresh(ctx) // enqueues the affected resources; after a failure, the next resource retries
		}
		if reset || clusters {
			kube.forget()
			if len(followed) == 0 {
				ids.shapes = nil
			} else if ids.kubeChanged(ctx) {
				for _, one := range followed {
					idKick.kick(one.name)
				}
			}
			kickAll(ctx, c, &v1alpha1.KubeClusterList{}, &kubeKick, nil)
		}
		if reset || len(with) > 0 {
			partners.forget()
			for _, name := range ids.claims.with(with) {
				idKick.kick(name)
			}
			kickAll(ctx, c, &v1alpha1.FederatedTrustDomainList{}, &fedKick, func(o runtime.Object) bool {
				f, ok := o.(*v1alpha1.FederatedTrustDomain)
				return reset || ok && slices.Contains(with, f.Spec.TrustDomain)
			})
		}
	})
	changes.on(rules.applyChanges)
	return nil
}

// kickAll enqueues the cached objects of a kind that f selects, or all if f is nil. Use it only for kinds with few
// objects.
func kickAll(ctx context.Context, c client.Client, list client.ObjectList, kick *kicker, f func(runtime.Object) bool) {
	if c.List(ctx, list) != nil {
		return // the cache is not ready: the watch will enqueue them
	}
	_ = meta.EachListItem(list, func(o runtime.Object) error {
		if one, ok := o.(client.Object); ok && (f == nil || f(o)) {
			kick.kick(one.GetName())
		}
		return nil
	})
}

// identityEvents records a WorkloadIdentity's claim, and then enqueues it and the resources that conflict or conflicted
// with it.
func identityEvents(c *claims) handler.EventHandler {
	type queue = workqueue.TypedRateLimitingInterface[reconcile.Request]
	put := func(o client.Object, q queue) {
		w, ok := o.(*v1alpha1.WorkloadIdentity)
		if !ok {
			return
		}
		others := c.put(w)
		q.Add(requestFor(w.Name))
		for _, name := range others {
			q.Add(requestFor(name))
		}
	}
	return handler.Funcs{
		CreateFunc: func(_ context.Context, e event.CreateEvent, q queue) { put(e.Object, q) },
		UpdateFunc: func(_ context.Context, e event.UpdateEvent, q queue) { put(e.ObjectNew, q) },
		DeleteFunc: func(_ context.Context, e event.DeleteEvent, q queue) {
			for _, name := range append(c.drop(e.Object.GetName()), e.Object.GetName()) {
				q.Add(requestFor(name))
			}
		},
	}
}

// specOnly passes only the updates that change a resource's spec or what it accepts, or begin its deletion.
func specOnly() predicate.Predicate {
	return predicate.Funcs{UpdateFunc: func(e event.UpdateEvent) bool {
		return e.ObjectOld.GetUID() != e.ObjectNew.GetUID() ||
			e.ObjectOld.GetGeneration() != e.ObjectNew.GetGeneration() ||
			!slices.Equal(acceptedBy(e.ObjectOld), acceptedBy(e.ObjectNew)) ||
			(e.ObjectOld.GetDeletionTimestamp() == nil) != (e.ObjectNew.GetDeletionTimestamp() == nil)
	}}
}
