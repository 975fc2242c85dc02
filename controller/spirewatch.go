package controller

import (
	"context"
	"fmt"
	"reflect"
	"time"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	toolscache "k8s.io/client-go/tools/cache"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/cache"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/identity"
)

// firstListTime is how long one request waits for the first list of a kind. The list goes on after that.
const firstListTime = time.Minute

// addSPIRE adds the controller of SPIRE's resources.
func addSPIRE(ctx context.Context, mgr ctrl.Manager, cfg *Config, changes *feed) error {
	if lacking, err := lackingOf(ctx, mgr.GetClient(), spireRights()); err != nil {
		return err
	} else if len(lacking) > 0 {
		return errLacking(lacking)
	}
	running := fields.ParseSelectorOrDie("spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed")
	objects, err := cache.New(cfg.REST, cache.Options{
		Scheme: mgr.GetScheme(), Mapper: mgr.GetRESTMapper(), HTTPClient: mgr.GetHTTPClient(),
		ReaderFailOnMissingInformer: true, DefaultTransform: neededPart,
		ByObject: map[client.Object]cache.ByObject{&corev1.Pod{}: {Field: running}},
	})
	if err != nil {
		return err
	}
	var kick kicker
	w := &spireWatches{cache: objects, enqueue: kick.kick, started: map[string]bool{}}
	r, err := newSPIREResources(cfg, objects, mgr.GetAPIReader(), w.watch, mgr.GetEventRecorder("countersign"),
		longResync, kick.kick)
	if err != nil {
		return err
	}
	changes.on(r.applyChanges) // the feed begins with a Reset, which enqueues the three kinds
	if err := mgr.Add(objects); err != nil {
		return err
	}
	return ctrl.NewControllerManagedBy(mgr).Named("spire").WatchesRawSource(kick.source()).WithOptions(options(1)).
		Complete(r)
}

func spireRights() (out []right) {
	for _, verb := range []string{"list", "watch"} {
		out = append(out, right{verb: verb, resource: "namespaces"}, right{verb: verb, resource: "pods"},
			right{verb: verb, group: discoveryv1.GroupName, resource: "endpointslices"})
		for _, kind := range []spireKind{kindSPIFFEID, kindStatic, kindFederation} {
			out = append(out, right{verb: verb, group: spireGroup, resource: kind.plural})
		}
	}
	return out
}

// applyChanges takes the feed's changes.
func (r *spireResources) applyChanges(all []identity.Change) {
	r.entries.applyChanges(all)
	for _, c := range all {
		if c.Reset || c.KubeCluster != "" {
			r.kube.forget()
			r.enqueue(requestSPIFFEIDs)
		}
		if c.Reset || c.SecretPolicy != "" || isDeny(c.OldIntention) || isDeny(c.NewIntention) {
			r.forgetDenies()
		}
		if c.Reset || c.Federation != "" {
			r.partner.all.forget()
			r.enqueue(requestFederations)
		}
		if c.Reset {
			r.enqueue(requestStatic)
		}
	}
}

func isDeny(r *identity.Intention) bool { return r != nil && r.Action == identity.Deny }

// forgetDenies plans the namespaces again, if any has asked about denies.
func (r *spireResources) forgetDenies() {
	for range r.denied.Range {
		r.denied.Clear()
		r.enqueue(requestSPIFFEIDs)
		return
	}
}

// spireWatches watches a kind from its first use, so that pods cost nothing until a resource needs them one by one.
type spireWatches struct {
	cache   cache.Cache
	enqueue func(name string)
	started map[string]bool
}

// watch returns once the cache has the objects of that kind.
func (w *spireWatches) watch(ctx context.Context, kind client.Object) error {
	name := fmt.Sprintf("%T %s", kind, kind.GetObjectKind().GroupVersionKind().Kind)
	if w.started[name] {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, firstListTime)
	defer cancel()
	if !w.cache.WaitForCacheSync(ctx) {
		return fmt.Errorf("%w: still waiting for the initial list of resources from the API server",
			identity.ErrUnavailable)
	}
	informer, err := w.cache.GetInformer(ctx, kind)
	if err != nil {
		return err
	}
	_, err = informer.AddEventHandler(toolscache.ResourceEventHandlerFuncs{
		AddFunc: w.changed, DeleteFunc: w.changed,
		UpdateFunc: func(old, now any) {
			if differs(old, now) {
				w.changed(now)
			}
		},
	})
	w.started[name] = err == nil
	return err
}

func (w *spireWatches) changed(object any) {
	switch o := object.(type) {
	case toolscache.DeletedFinalStateUnknown:
		w.changed(o.Obj)
	case *unstructured.Unstructured:
		w.enqueue(map[string]string{
			kindSPIFFEID.name: requestSPIFFEIDs, kindStatic.name: requestStatic,
			kindFederation.name: requestFederations,
		}[o.GetKind()])
	case *corev1.Namespace:
		w.enqueue(o.Name)
	case client.Object:
		w.enqueue(o.GetNamespace())
	}
}

// differs reports whether two results of neededPart differ in more than their resource version.
func differs(old, now any) bool {
	a, aok := old.(client.Object)
	b, bok := now.(client.Object)
	if !aok || !bok {
		return true
	}
	a = a.DeepCopyObject().(client.Object)
	a.SetResourceVersion(b.GetResourceVersion())
	return !reflect.DeepEqual(a, b)
}

// neededPart drops what decides no entry, above all the status. That saves memory, and most updates then need no work.
func neededPart(object any) (any, error) {
	part := func(m *metav1.ObjectMeta) metav1.ObjectMeta {
		return metav1.ObjectMeta{
			Name: m.Name, Namespace: m.Namespace, UID: m.UID, ResourceVersion: m.ResourceVersion, Labels: m.Labels,
		}
	}
	switch o := object.(type) {
	case *unstructured.Unstructured:
		delete(o.Object, "status")
		o.SetManagedFields(nil)
	case *corev1.Namespace:
		return &corev1.Namespace{ObjectMeta: part(&o.ObjectMeta)}, nil
	case *corev1.Pod:
		pod := &corev1.Pod{ObjectMeta: part(&o.ObjectMeta), Spec: corev1.PodSpec{
			ServiceAccountName: o.Spec.ServiceAccountName, NodeName: o.Spec.NodeName, Hostname: o.Spec.Hostname,
			Subdomain: o.Spec.Subdomain,
		}}
		pod.Annotations = o.Annotations
		delete(pod.Annotations, corev1.LastAppliedConfigAnnotation)
		return pod, nil
	case *discoveryv1.EndpointSlice:
		slice := &discoveryv1.EndpointSlice{ObjectMeta: part(&o.ObjectMeta)}
		for _, e := range o.Endpoints {
			if e.TargetRef != nil {
				slice.Endpoints = append(slice.Endpoints,
					discoveryv1.Endpoint{TargetRef: &corev1.ObjectReference{UID: e.TargetRef.UID}})
			}
		}
		return slice, nil
	}
	return object, nil
}
