package directory

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

// world is a view of kube cluster main, and all that it asks. A pod's ID is the name of its service account.
type world struct {
	state.Reader
	*view
	t        testing.TB
	clusters []identity.KubeCluster
	rules    []*identity.Intention
	override func(account string) (ids []string, until time.Time, decided bool)
	mirror   func(ctx context.Context, cluster string, to kube.Mirror)
	now      time.Time
}

func emptyWorld(t testing.TB) *world {
	w := &world{t: t, now: time.Unix(1e9, 0)}
	td := spiffeid.RequireTrustDomainFromString("example.org")
	w.view = newView(&Config{
		Self:  peers.Self{TrustDomain: td, MemberID: "m1", Now: func() time.Time { return w.now }},
		State: w, Issuer: w, Kube: w, JoinedMeshes: func() []string { return nil }, Members: alone{},
		KernelLacks:  func() map[string]uint32 { return nil },
		Enforcements: func(context.Context) ([]livesvids.Enforcement, []string) { return nil, nil },
	}, "main", "in-cluster")
	return w
}

// alone is a cluster without other members.
type alone struct{ peers.Asked }

func (alone) Members() []peers.MemberStatus { return []peers.MemberStatus{{ID: "m1"}} }

// newWorld has the permissive namespace shop, and these objects.
func newWorld(t testing.TB, objects ...metav1.Object) *world {
	w := emptyWorld(t)
	load(w.view, append([]metav1.Object{namespaceOf("shop", mesh.Permissive)}, objects...)...)
	return w
}

func load(to kube.Mirror, objects ...metav1.Object) {
	names := map[types.NamespacedName]struct{}{}
	for _, o := range objects {
		to.Put(o)
		names[types.NamespacedName{Namespace: o.GetNamespace(), Name: o.GetName()}] = struct{}{}
	}
	for _, resource := range kube.Mirrored() {
		to.Listed(resource, names)
	}
}

func (w *world) Agent(string) (*identity.Agent, bool)           { return nil, false }
func (w *world) Agents(string, int) ([]*identity.Agent, string) { return nil, "" }
func (w *world) KubeClusters() []identity.KubeCluster           { return w.clusters }

func (w *world) Federations() []identity.Federation { return nil }

func (w *world) EntriesFor(func(string) bool) iter.Seq[*identity.Entry] {
	return slices.Values([]*identity.Entry(nil))
}

func (w *world) Callbacks(context.Context, string, string) ([]kube.Callback, error) { return nil, nil }

func (w *world) KubeCluster(name string) (*identity.KubeCluster, bool) {
	for _, k := range w.clusters {
		if k.Name == name {
			return &k, true
		}
	}
	return nil, false
}

func (w *world) Mirror(ctx context.Context, cluster, _ string, to kube.Mirror) {
	w.mirror(ctx, cluster, to)
}

func (w *world) IntentionSet(id string) (out []*identity.Intention, _ uint64) {
	for _, r := range w.rules {
		if r.To.Matches(id) {
			out = append(out, r)
		}
	}
	return out, 1
}

func (w *world) ExpectedIDs(sel []identity.Selector) ([]string, time.Time, bool) {
	account := sel[len(sel)-1].Value() // k8s:sa sorts last
	switch {
	case w.override != nil:
		return w.override(account)
	case account == "nobody" || account == "unknown":
		return nil, time.Time{}, account == "nobody"
	}
	return []string{account}, time.Time{}, true
}

func (w *world) key(text string) mesh.Key {
	key, err := mesh.ParseKey(text)
	if err != nil {
		w.t.Fatal(err)
	}
	return key
}

// want checks the beginning of an answer's summary.
func (w *world) want(key, want string) {
	w.t.Helper()
	if got := summary(w.Answer(w.key(key))); !strings.HasPrefix(got+".", want) {
		w.t.Errorf("%s: %q, want %q", key, got, want)
	}
}

// watch returns a function that reports whether the key was woken since the last call.
func (w *world) watch(key string) func() bool {
	woken := false
	w.Watch(w.key(key), func() { woken = true })
	w.Answer(w.key(key))
	return func() bool { defer func() { woken = false }(); return woken }
}

func summary(a *meshv1.Answer) string {
	var words []string
	switch to := a.GetDestination(); {
	case a == nil:
		return "unknown"
	case a.GetSource() != nil:
		words = []string{a.GetSource().Name, fmt.Sprint(a.GetSource().Mesh)}
	case a.GetNamespace() != nil:
		words = append([]string{fmt.Sprint(a.GetNamespace().Strict)}, a.GetNamespace().Ranges...)
	default:
		words = append(append([]string{strings.TrimPrefix(to.Kind.String(), "KIND_"), to.Reason}, to.Ids...), to.Via...)
		if words = append(words, to.ServerName); to.Paused {
			words[0] = "PAUSED"
		}
		if to.Kind == meshv1.Destination_KIND_MESH {
			break // Its Service matters only to open connections: see TestWhichServicesLetConnectionsDrain.
		}
		for _, s := range to.Services {
			words = append(words, s.Name)
			for _, r := range s.Rules {
				words = append(words, r.Id, r.Note)
			}
			if s.TooManyRules {
				words = append(words, "too-many")
			}
		}
	}
	if a.Stale {
		words = append(words, "stale")
	}
	return strings.Join(strings.Fields(strings.Join(words, " ")), " ")
}

func namespaceOf(name, label string) *corev1.Namespace {
	return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{mesh.Label: label}}}
}

type podEdit = func(*corev1.Pod)

// podOf returns a pod of shop with a proxy. Its name up to the dash is its service account and its label app.
func podOf(name, addrs string, edits ...podEdit) *corev1.Pod {
	app, _, _ := strings.Cut(name, "-")
	settings := mesh.Pod{Port: mesh.DefaultPort, SkipInbound: []uint16{9090}}
	p := &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, Labels: map[string]string{"app": app}},
		Spec: corev1.PodSpec{
			NodeName: "node-1", ServiceAccountName: app,
			InitContainers: []corev1.Container{{Name: mesh.Container,
				Args: []string{"proxy", mesh.PodFlag + settings.Encode()}}},
			Containers: []corev1.Container{{Ports: []corev1.ContainerPort{
				{Name: "http", ContainerPort: 8080}, {Name: "metrics", ContainerPort: 9090},
			}}},
		},
	}
	for _, ip := range strings.Fields(addrs) {
		p.Status.PodIPs = append(p.Status.PodIPs, corev1.PodIP{IP: ip})
	}
	for _, edit := range edits {
		edit(p)
	}
	p.UID = types.UID(p.Namespace + "/" + p.Name)
	return p
}

func plain(p *corev1.Pod)       { p.Spec.InitContainers = nil }
func onHost(p *corev1.Pod)      { p.Spec.HostNetwork = true }
func foreign(p *corev1.Pod)     { p.Namespace = "bank" }
func terminating(p *corev1.Pod) { p.DeletionTimestamp = &metav1.Time{} }
func newer(p *corev1.Pod)       { p.CreationTimestamp = metav1.Unix(1e9, 0) }
func pending(p *corev1.Pod)     { p.Status.Phase = corev1.PodPending }

func notReady(p *corev1.Pod) {
	p.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionFalse}}
}

func label(key, value string) podEdit { return func(p *corev1.Pod) { p.Labels[key] = value } }

func ownedBy(kind, name string) podEdit {
	return func(p *corev1.Pod) {
		p.OwnerReferences = []metav1.OwnerReference{{Kind: kind, Name: name, Controller: new(true)}}
	}
}

type serviceEdit = func(*corev1.Service)

// serviceOf returns a Service of shop that selects the pods whose app is its name.
func serviceOf(name, addrs string, edits ...serviceEdit) *corev1.Service {
	s := &corev1.Service{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, Annotations: map[string]string{}},
		Spec: corev1.ServiceSpec{
			ClusterIPs: strings.Fields(addrs), Selector: map[string]string{"app": name},
			ExternalIPs: []string{"192.0.2.1"},
			Ports: []corev1.ServicePort{
				{Name: "web", Port: 80, TargetPort: intstr.FromString("http")},
				{Name: "metrics", Port: 90, TargetPort: intstr.FromInt32(9090)},
				{Name: "udp", Port: 53, Protocol: corev1.ProtocolUDP},
			},
		},
	}
	for _, edit := range edits {
		edit(s)
	}
	return s
}

func byHand(s *corev1.Service) { s.Spec.Selector = nil }

func annotate(name, value string) serviceEdit {
	return func(s *corev1.Service) { s.Annotations[name] = value }
}

func exportOf(name string, edits ...serviceEdit) *corev1.Service {
	s := serviceOf(name+"-export", "", append([]serviceEdit{byHand, annotate(mesh.AnnotationExport, name)},
		edits...)...)
	s.Spec.Type, s.Spec.Ports = corev1.ServiceTypeExternalName, nil
	return s
}

func importOf(edits ...serviceEdit) *corev1.Service {
	return serviceOf("web", "10.96.0.1", append([]serviceEdit{
		byHand, annotate(mesh.AnnotationImport, "db.data"), annotate(mesh.AnnotationImportIDs, "spiffe://far.org/db"),
		annotate(mesh.AnnotationImportGateway, "gw.far.org:443, [2001:db8::1]:443"),
	}, edits...)...)
}

// sliceOf takes endpoints as ADDRESS or ADDRESS=POD, after a ! if they are not ready, and after !~ if they still serve.
func sliceOf(service string, endpoints ...string) *discoveryv1.EndpointSlice {
	s := &discoveryv1.EndpointSlice{
		ObjectMeta: metav1.ObjectMeta{
			Namespace: "shop", Name: service + "-slice",
			Labels: map[string]string{discoveryv1.LabelServiceName: service},
		},
		Ports: []discoveryv1.EndpointPort{
			{Name: new("web"), Port: new(int32(8080))}, {Name: new("metrics"), Port: new(int32(9090))},
		},
	}
	for _, text := range endpoints {
		text, notReady := strings.CutPrefix(text, "!")
		text, serving := strings.CutPrefix(text, "~")
		addr, name, _ := strings.Cut(text, "=")
		e := discoveryv1.Endpoint{Addresses: []string{addr},
			Conditions: discoveryv1.EndpointConditions{Ready: new(!notReady), Serving: new(serving || !notReady)}}
		if name != "" {
			e.TargetRef = &corev1.ObjectReference{Kind: "Pod", Namespace: "shop", Name: name}
		}
		s.Endpoints = append(s.Endpoints, e)
	}
	return s
}
