package kube

import (
	"context"
	"net/http"
	"sync"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/identity"
)

// The resources that a Mirror receives, spelled as in a ClusterRole.
const (
	Pods           = "pods" // the unfinished ones
	Services       = "services"
	EndpointSlices = "endpointslices.discovery.k8s.io"
	Namespaces     = "namespaces"
)

// Further resources that MirrorOf can watch.
const (
	LimitRanges    = "limitranges"
	ResourceQuotas = "resourcequotas"
)

// Mirrored lists the resources that a Mirror receives.
func Mirrored() []string { return []string{Pods, Services, EndpointSlices, Namespaces} }

// Mirror receives whole objects, page by page, and must keep only what it needs of them. Each resource has its own
// goroutine, so the events of different resources come in any order.
type Mirror interface {
	// Put receives an object that was listed, added or changed. Drop receives one that was deleted.
	Put(metav1.Object)
	Drop(metav1.Object)
	// Listed says that a list is complete. Objects that it lacks are gone.
	Listed(resource string, names map[types.NamespacedName]struct{})
	// Watching receives nil when a watch begins, and the reason when a list or a watch fails. It is not called when a
	// watch ends as usual, nor for the list that may follow.
	Watching(resource string, fault error)
}

// Mirror lists and watches the objects that the mesh needs until ctx ends. It is independent of Run, and needs
// SetClusters only for a joined cluster.
func (v *Verifier) Mirror(ctx context.Context, cluster, kubeconfig string, to Mirror) {
	v.MirrorOf(ctx, cluster, kubeconfig, Mirrored(), to)
}

// MirrorOf is Mirror for a choice of resources.
func (v *Verifier) MirrorOf(ctx context.Context, cluster, kubeconfig string, resources []string, to Mirror) {
	if kubeconfig == identity.KubeconfigJoined {
		v.whileJoined(ctx, cluster, func(ctx context.Context, a *apiServer) { a.mirror(ctx, resources, to) })
		return
	}
	newAPIServer(v.cfg, cluster, kubeconfig).mirror(ctx, resources, to)
}

func (a *apiServer) mirror(ctx context.Context, resources []string, to Mirror) {
	var wg sync.WaitGroup
	for _, resource := range resources {
		wg.Go(func() { watchAll(ctx, a, resource, (*apiClient).wholeOf, &mirrorTable{resource: resource, to: to}) })
	}
	wg.Wait()
}

// mirrorTable passes objects on as they arrive, so a later list needs no second copy of them.
type mirrorTable struct {
	objectTable // for its fault
	resource    string
	to          Mirror
	names       map[types.NamespacedName]struct{}
}

func (t *mirrorTable) begin()               { t.names = make(map[types.NamespacedName]struct{}) }
func (t *mirrorTable) len() int             { return len(t.names) }
func (t *mirrorTable) put(m metav1.Object)  { t.to.Put(m) }
func (t *mirrorTable) drop(m metav1.Object) { t.to.Drop(m) }

func (t *mirrorTable) listed(m metav1.Object) {
	t.names[types.NamespacedName{Namespace: m.GetNamespace(), Name: m.GetName()}] = struct{}{}
	t.to.Put(m)
}

func (t *mirrorTable) commit() {
	t.to.Listed(t.resource, t.names)
	t.names = nil
}

func (t *mirrorTable) setState(watching bool, fault error) bool {
	if watching || fault != nil {
		t.to.Watching(t.resource, fault)
	}
	return t.isNewFault(fault)
}

// newWholeClient asks for protobuf, which is several times cheaper to decode than JSON.
func newWholeClient(cfg *rest.Config, hc *http.Client) (rest.Interface, error) {
	scheme := runtime.NewScheme()
	for _, add := range []func(*runtime.Scheme) error{corev1.AddToScheme, discoveryv1.AddToScheme} {
		if err := add(scheme); err != nil {
			return nil, err
		}
	}
	rc := rest.CopyConfig(cfg)
	rc.GroupVersion = &corev1.SchemeGroupVersion
	rc.AcceptContentTypes = runtime.ContentTypeProtobuf + "," + runtime.ContentTypeJSON
	rc.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	return rest.RESTClientForConfigAndClient(rc, hc)
}

func (c *apiClient) wholeOf(resource string) source {
	path := "/api/v1/" + resource
	if resource == EndpointSlices {
		path = "/apis/discovery.k8s.io/v1/endpointslices"
	}
	get := func(opts metav1.ListOptions) *rest.Request {
		return c.whole.Get().AbsPath(path).SpecificallyVersionedParams(&opts, metav1.ParameterCodec,
			metav1.SchemeGroupVersion)
	}
	return source{
		list: func(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) {
			return get(opts).Do(ctx).Get()
		},
		watch: func(ctx context.Context, opts metav1.ListOptions) (watch.Interface, error) {
			opts.Watch = true
			return get(opts).Watch(ctx)
		},
	}
}
