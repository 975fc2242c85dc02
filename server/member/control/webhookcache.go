package control

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/inject"
)

// clusterCache holds what the mesh's webhook needs to know beside a pod. It is a kube.Mirror and an inject.Cluster.
type clusterCache struct {
	loaded func() // set before the first event

	mu         sync.RWMutex
	faults     map[string]error         // by resource; missing until its first list has ended or failed
	namespaces byNamespace[annotations] // under the empty namespace
	ranges     byNamespace[[]corev1.LimitRangeItem]
	quotas     byNamespace[[]corev1.ResourceName]
	services   byNamespace[*inject.Service]
}

// annotations holds the values of those annotations of a namespace that apply to its proxies.
type annotations struct{ resources, postQuantum string }

// byNamespace holds a value for each object, by its namespace and its name.
type byNamespace[T any] map[string]map[string]T

func (m byNamespace[T]) set(o metav1.Object, value T, exists bool) {
	in := o.GetNamespace()
	if m[in] == nil {
		m[in] = map[string]T{}
	}
	if m[in][o.GetName()] = value; !exists {
		delete(m[in], o.GetName())
	}
	if len(m[in]) == 0 {
		delete(m, in)
	}
}

func (m byNamespace[T]) keepOnly(names map[types.NamespacedName]struct{}) {
	for in, objects := range m {
		maps.DeleteFunc(objects, func(name string, _ T) bool {
			_, listed := names[types.NamespacedName{Namespace: in, Name: name}]
			return !listed
		})
		if len(objects) == 0 {
			delete(m, in)
		}
	}
}

func cachedResources() []string {
	return []string{kube.Namespaces, kube.LimitRanges, kube.ResourceQuotas, kube.Services}
}

func newClusterCache() *clusterCache {
	return &clusterCache{
		faults: map[string]error{}, namespaces: byNamespace[annotations]{},
		ranges: byNamespace[[]corev1.LimitRangeItem]{},
		quotas: byNamespace[[]corev1.ResourceName]{}, services: byNamespace[*inject.Service]{},
	}
}

func (c *clusterCache) run(ctx context.Context, k config.Kubernetes, log *slog.Logger, loaded func()) {
	c.loaded = loaded
	watcher, err := kube.New(kube.Config{Log: log, Now: time.Now})
	if err != nil {
		log.Error("the mesh's webhook cannot watch the cluster", "error", err)
		return
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { watcher.MirrorOf(ctx, k.Cluster, k.Kubeconfig, cachedResources(), c) })
	// The watches retry and log by themselves, but no check knows of these ones. The task makes their failure visible.
	task.Task{Name: "watch the Kubernetes cluster for the mesh's webhook"}.Every(ctx, 10*time.Second, c.watchFault)
}

// watchFault returns the errors of the watches that fail now.
func (c *clusterCache) watchFault(context.Context) error {
	c.mu.RLock()
	defer c.mu.RUnlock()
	var all []error
	for _, resource := range cachedResources() {
		all = append(all, c.faults[resource])
	}
	return errors.Join(all...)
}

// Put implements kube.Mirror, as do the next three.
func (c *clusterCache) Put(o metav1.Object)  { c.store(o, true) }
func (c *clusterCache) Drop(o metav1.Object) { c.store(o, false) }

func (c *clusterCache) Listed(resource string, names map[types.NamespacedName]struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch resource {
	case kube.Namespaces:
		c.namespaces.keepOnly(names)
	case kube.LimitRanges:
		c.ranges.keepOnly(names)
	case kube.ResourceQuotas:
		c.quotas.keepOnly(names)
	case kube.Services:
		c.services.keepOnly(names)
	}
}

func (c *clusterCache) Watching(resource string, fault error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.faults[resource] = fault
	if len(c.faults) == len(cachedResources()) {
		c.loaded()
	}
}

func (c *clusterCache) store(o metav1.Object, exists bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch o := o.(type) {
	case *corev1.Namespace:
		c.namespaces.set(o, annotations{
			resources: o.Annotations[mesh.AnnotationResources], postQuantum: o.Annotations[mesh.PostQuantumAnnotation],
		}, exists)
	case *corev1.LimitRange:
		c.ranges.set(o, slices.DeleteFunc(o.Spec.Limits, func(item corev1.LimitRangeItem) bool {
			return item.Type != corev1.LimitTypeContainer
		}), exists)
	case *corev1.ResourceQuota:
		c.quotas.set(o, slices.Collect(maps.Keys(o.Spec.Hard)), exists)
	case *corev1.Service:
		s := &inject.Service{Alias: o.Spec.Type == corev1.ServiceTypeExternalName}
		for _, port := range o.Spec.Ports {
			if port.Protocol == corev1.ProtocolTCP && o.Spec.ClusterIP != corev1.ClusterIPNone {
				s.Ports = append(s.Ports, uint16(port.Port))
			}
		}
		c.services.set(o, s, exists)
	}
}

// Namespace implements inject.Cluster.
func (c *clusterCache) Namespace(name string) (_ *inject.Namespace, current bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	current = !slices.ContainsFunc(cachedResources(), func(resource string) bool {
		fault, known := c.faults[resource]
		return !known || fault != nil
	})
	annotation, exists := c.namespaces[""][name]
	if !exists {
		return nil, current
	}
	ns := &inject.Namespace{Resources: annotation.resources, PostQuantum: annotation.postQuantum}
	for _, key := range slices.Sorted(maps.Keys(c.ranges[name])) { // so that every server gives the same answer
		ns.Ranges = append(ns.Ranges, c.ranges[name][key]...)
	}
	for _, counted := range c.quotas[name] {
		ns.Quota = append(ns.Quota, counted...)
	}
	return ns, current
}

// Service implements inject.Cluster.
func (c *clusterCache) Service(s mesh.Service) *inject.Service {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.services[s.Namespace][s.Name]
}
