package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime/schema"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/predicate"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"

	"countersign.io/countersign/identity"
)

const (
	managedLabel     = "app.kubernetes.io/managed-by"
	managedValue     = "countersign"
	domainAnnotation = "countersign.io/trust-domain"
)

// part names the publication in a namespace, for reports. "" stands for all namespaces but the first.
func (b *BundleConfig) part(namespace string) string {
	if namespace == "" {
		return "publishing the bundle in the namespaces of kubernetes.bundle.namespaces"
	}
	return "publishing the bundle as ConfigMap " + namespace + "/" + b.ConfigMap
}

// first returns the namespace that is always reconciled.
func (b *BundleConfig) first() string {
	if b.OthersOnly {
		return ""
	}
	return b.Namespace
}

// bundles publishes the trust domain's bundle as ConfigMaps, and reverts changes to them. Their readers
// acknowledge nothing, so a rotation gives them a fixed time from each write.
type bundles struct {
	cfg    *Config
	client client.Client
	cache  client.Reader // of namespaces
}

// addBundle adds the controller that publishes the bundle.
func addBundle(ctx context.Context, mgr ctrl.Manager, cfg *Config, changes *feed) error {
	b := &cfg.Bundle
	r := &bundles{cfg: cfg, client: mgr.GetClient(), cache: mgr.GetCache()}
	if b.ClusterTrustBundle {
		t := newTrust(cfg, func() (client.WithWatch, *schema.GroupVersionKind, error) {
			return trustClient(cfg.REST, mgr.GetHTTPClient())
		})
		if err := mgr.Add(t); err != nil {
			return err
		}
		changes.on(func(cs []identity.Change) {
			if bundleChanged(cs) {
				t.republish()
			}
		})
	}
	var kick kicker
	c := ctrl.NewControllerManagedBy(mgr).Named("bundle").WatchesRawSource(kick.source())
	if b.ConfigMap != "" {
		c = c.Watches(&corev1.ConfigMap{},
			handler.EnqueueRequestsFromMapFunc(func(_ context.Context, o client.Object) []reconcile.Request {
				return []reconcile.Request{requestFor(o.GetNamespace())}
			}), builder.WithPredicates(predicate.NewPredicateFuncs(func(o client.Object) bool {
				return o.GetName() == b.ConfigMap
			})))
	}
	if b.ConfigMap != "" && b.Namespaces != nil {
		c = c.WatchesMetadata(&corev1.Namespace{},
			handler.EnqueueRequestsFromMapFunc(func(_ context.Context, o client.Object) []reconcile.Request {
				return []reconcile.Request{requestFor(o.GetName())}
			}))
	}
	if err := c.Complete(r); err != nil {
		return err
	}
	kick.kick(b.first()) // the watches enqueue the namespaces that have or need a ConfigMap
	all := func() {
		kick.kick(b.first())
		if b.Namespaces == nil {
			return
		}
		list := &metav1.PartialObjectMetadataList{}
		list.SetGroupVersionKind(corev1.SchemeGroupVersion.WithKind("NamespaceList"))
		if err := mgr.GetCache().List(ctx, list, client.MatchingLabelsSelector{Selector: b.Namespaces}); err == nil {
			for i := range list.Items {
				kick.kick(list.Items[i].Name)
			}
		}
	}
	changes.on(func(cs []identity.Change) {
		if bundleChanged(cs) {
			all()
		}
	})
	return nil
}

func bundleChanged(all []identity.Change) bool {
	return slices.ContainsFunc(all, func(c identity.Change) bool { return c.Bundle || c.Reset })
}

func requestFor(name string) reconcile.Request {
	r := reconcile.Request{}
	r.Name = name
	return r
}

// Reconcile implements reconcile.Reconciler. The request names a namespace. An empty name only proves that requests are
// being served.
func (r *bundles) Reconcile(ctx context.Context, req reconcile.Request) (reconcile.Result, error) {
	cfg := &r.cfg.Bundle
	if cfg.ConfigMap == "" || cfg.OthersOnly && req.Name == cfg.Namespace {
		return reconcile.Result{}, nil
	}
	has, err := r.syncConfigMap(ctx, req.Name)
	if ctx.Err() != nil {
		return reconcile.Result{}, err
	}

	r.cfg.report(cfg.part(req.Name), err)
	if errors.Is(err, errForeign) { // no retry until the ConfigMap changes
		err = nil
	}
	cfg.WroteConfigMap(req.Name, has, err)
	return reconcile.Result{}, err
}

// syncConfigMap brings a namespace's ConfigMap to the desired state. It returns the bundle that the ConfigMap then has,
// or nil if the namespace needs none.
func (r *bundles) syncConfigMap(ctx context.Context, namespace string) (*identity.Bundle, error) {
	b := r.cfg.Bundle.Current()
	if namespace == "" || b == nil || len(b.X509) == 0 { // the first bundle will arrive as a change
		return b, nil
	}
	data, err := r.cfg.Bundle.Data(b)
	if err != nil {
		return nil, fmt.Errorf("encoding the bundle: %w", err)
	}

	wanted, err := r.wanted(ctx, namespace)
	if err != nil {
		return nil, err
	}
	if err := r.publish(ctx, namespace, wanted, data); err != nil || !wanted {
		return nil, err
	}
	return b, nil
}

// errForeign means that the existing ConfigMap belongs to another trust domain.
var errForeign = errors.New("the ConfigMap belongs to another trust domain")

// wanted reports whether a namespace is to have the ConfigMap.
func (r *bundles) wanted(ctx context.Context, namespace string) (bool, error) {
	b := &r.cfg.Bundle
	if namespace == b.Namespace {
		return true, nil
	}
	if b.Namespaces == nil {
		return false, nil
	}
	ns := &metav1.PartialObjectMetadata{}
	ns.SetGroupVersionKind(corev1.SchemeGroupVersion.WithKind("Namespace"))
	if err := r.cache.Get(ctx, client.ObjectKey{Name: namespace}, ns); err != nil {
		return false, client.IgnoreNotFound(err)
	}
	return ns.DeletionTimestamp.IsZero() && b.Namespaces.Matches(labels.Set(ns.Labels)), nil
}

// publish creates, updates or deletes one ConfigMap. It leaves that of another trust domain alone, because two
// installations would overwrite each other forever.
func (r *bundles) publish(ctx context.Context, namespace string, wanted bool, data map[string]string) error {
	name, td := r.cfg.Bundle.ConfigMap, r.cfg.TrustDomain.Name()
	have := &corev1.ConfigMap{}
	err := r.client.Get(ctx, client.ObjectKey{Namespace: namespace, Name: name}, have)
	there := err == nil
	if client.IgnoreNotFound(err) != nil {
		return err
	}
	if whose := have.Annotations[domainAnnotation]; there && whose != "" && whose != td {
		r.cfg.Log.Warn("a ConfigMap for the trust bundle belongs to another trust domain, and is left unchanged",
			"namespace", namespace, "config_map", name, "trust_domain", whose)
		if !wanted {
			return nil
		}
		return fmt.Errorf("%w (%s), and was left unchanged. Delete the ConfigMap if that trust domain is no longer "+
			"in use", errForeign, whose)
	}
	switch {
	case !wanted && there && have.Labels[managedLabel] == managedValue && have.Annotations[domainAnnotation] == td:
		return client.IgnoreNotFound(r.client.Delete(ctx, have))
	case !wanted:
		return nil
	case !there:
		return r.client.Create(ctx, &corev1.ConfigMap{
			ObjectMeta: metav1.ObjectMeta{
				Namespace: namespace, Name: name, Labels: map[string]string{managedLabel: managedValue},
				Annotations: map[string]string{domainAnnotation: td},
			},
			Data: data,
		})
	case maps.Equal(have.Data, data) && len(have.BinaryData) == 0 && have.Labels[managedLabel] == managedValue &&
		have.Annotations[domainAnnotation] == td:
		return nil
	}
	next := have.DeepCopy()
	next.Data, next.BinaryData = data, nil
	next.Labels, next.Annotations = with(next.Labels, managedLabel, managedValue),
		with(next.Annotations, domainAnnotation, td)
	return r.client.Update(ctx, next)
}

func with(m map[string]string, key, value string) map[string]string {
	out := maps.Clone(m)
	if out == nil {
		out = map[string]string{}
	}
	out[key] = value
	return out
}
