package control

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/inject"
)

func TestPostQuantumOfANamespace(t *testing.T) {
	const off, on = mesh.PostQuantumVariable + " value:false", mesh.PostQuantumVariable + " value:true"
	cache := newClusterCache()
	for _, c := range []struct{ ofShop, podIn, ofPod, want string }{
		{"false", "shop", "", off},
		{"false", "bank", "", ""},
		{"false", "shop", "true", on},
		{"true", "shop", "false", off},
		{"off", "shop", "", `of namespace shop is "off", but must be`},
		{"", "shop", "", ""},
	} {
		cache.Put(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{
			Name: "shop", Annotations: map[string]string{mesh.PostQuantumAnnotation: c.ofShop},
		}})
		annotation := ""
		if c.ofPod != "" {
			annotation = fmt.Sprintf("%q: %q", mesh.PostQuantumAnnotation, c.ofPod)
		}
		pod := `{"metadata": {"annotations": {` + annotation + `}}, "spec": {"containers": [{"name": "web"}]}}`
		result, err := inject.Pod([]byte(pod), inject.Settings{Image: "agent:1", Cluster: cache, Namespace: c.podIn})
		got := fmt.Sprint(result.Spec, err)
		if !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %s, want it to contain %q", c, got, c.want)
		}
		if c.want == "" && (err != nil || strings.Contains(got, mesh.PostQuantumVariable)) {
			t.Errorf("%+v: got %s, want a proxy without the variable", c, got)
		}
	}
}

func TestClusterCache(t *testing.T) {
	c, loaded := newClusterCache(), false
	c.loaded = func() { loaded = true }
	meta := metav1.ObjectMeta{Namespace: "shop", Name: "a"}
	quota := &corev1.ResourceQuota{ObjectMeta: meta}
	quota.Spec.Hard = corev1.ResourceList{corev1.ResourceLimitsCPU: {}}
	c.Put(quota)
	c.Put(&corev1.Namespace{ObjectMeta: metav1.ObjectMeta{
		Name: "shop", Annotations: map[string]string{mesh.AnnotationResources: "limits.cpu=1"},
	}})
	c.Put(&corev1.LimitRange{ObjectMeta: meta, Spec: corev1.LimitRangeSpec{
		Limits: []corev1.LimitRangeItem{{Type: corev1.LimitTypePod}, {Type: corev1.LimitTypeContainer}},
	}})
	c.Put(&corev1.Service{ObjectMeta: meta, Spec: corev1.ServiceSpec{Type: corev1.ServiceTypeExternalName}})
	for _, resource := range cachedResources() {
		if _, current := c.Namespace("shop"); current || loaded {
			t.Errorf("current before %s are watched", resource)
		}
		c.Watching(resource, nil)
	}
	service := mesh.Service{Name: "a", Namespace: "shop"}
	if ns, current := c.Namespace("shop"); !current || !loaded || ns.Resources != "limits.cpu=1" ||
		len(ns.Ranges) != 1 || len(ns.Quota) != 1 || !c.Service(service).Alias {
		t.Errorf("%+v, %t", ns, current)
	}
	if ns, _ := c.Namespace("com"); ns != nil {
		t.Errorf("an unknown namespace is %+v", ns)
	}

	if err := c.watchFault(t.Context()); err != nil {
		t.Errorf("the fault is %v while all watches work, want none", err)
	}

	c.Drop(quota)
	c.Listed(kube.LimitRanges, nil)
	c.Listed(kube.Services, nil)
	c.Listed(kube.Namespaces, map[types.NamespacedName]struct{}{{Name: "shop"}: {}})
	c.Watching(kube.Services, errors.New("forbidden"))
	if err := c.watchFault(t.Context()); err == nil || err.Error() != "forbidden" {
		t.Errorf("the fault is %v, want that of the watch of Services", err)
	}
	if ns, current := c.Namespace("shop"); current || len(ns.Ranges)+len(ns.Quota) > 0 || c.Service(service) != nil {
		t.Errorf("after the deletions: %+v, %t", ns, current)
	}
}
