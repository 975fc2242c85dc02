package directory

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/mesh"
)

type gapStream struct {
	listStream
	byNamespace map[string]int
}

func (g *gapStream) Send(r *adminv1.ListMeshResponse) error {
	g.byNamespace[r.GetNamespace().GetName()] += len(r.Gaps)
	return nil
}

// Only a gap that comes with a namespace keeps it from being called ready for strict mode.
func TestGapsComeWithTheirNamespaces(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _, _ := start(t, "", func(cluster string, to kube.Mirror) {
			if cluster == "main" {
				load(to, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: "shop"}})
				to.Watching(kube.Services, errors.New("allow watch on services"))
			}
		})
		listMesh(t, s, "", "")
		got := &gapStream{listStream{ctx: t.Context()}, map[string]int{}}
		if err := s.ListMesh(&adminv1.ListMeshRequest{Namespace: "shop"}, got); err != nil ||
			got.byNamespace["shop"] != 1 || got.byNamespace[""] != 1 {
			t.Errorf("%v, %v: want main's gap with shop, and far's alone", got.byNamespace, err)
		}
	})
}

func withSettings(settings mesh.Pod) podEdit {
	settings.Port = mesh.DefaultPort
	return func(p *corev1.Pod) { p.Spec.InitContainers[0].Args = []string{mesh.PodFlag + settings.Encode()} }
}

func TestUnreadyProxies(t *testing.T) {
	proxy := func(ready, started bool, age time.Duration) podEdit {
		return func(p *corev1.Pod) {
			p.CreationTimestamp = metav1.NewTime(time.Unix(1e9, 0).Add(-age))
			p.Status.InitContainerStatuses = []corev1.ContainerStatus{
				{Name: mesh.Container, Ready: ready, Started: &started}, {Name: "migrate"},
			}
		}
	}
	for name, c := range map[string]struct {
		pod  *corev1.Pod
		want string
	}{
		"ready":        {podOf("web-0", "", proxy(true, true, time.Hour)), ""},
		"starting":     {podOf("web-0", "", proxy(false, false, time.Second)), ""},
		"ending":       {podOf("web-0", "", proxy(false, true, time.Hour), terminating), ""},
		"lost its own": {podOf("web-0", "", proxy(false, true, time.Hour)), "recreated, replace the pod"},
		"stuck":        {podOf("web-0", "", proxy(false, false, time.Hour)), "has not become ready"},
		"no entry":     {podOf("nobody-0", ""), "Create an entry"},
	} {
		got := newWorld(t, c.pod).describe("shop").Namespace.Workloads[0].Unready
		if (len(got) == 0) != (c.want == "") || !strings.Contains(fmt.Sprint(got), c.want) {
			t.Errorf("%s: %v, want %q", name, got, c.want)
		}
	}
}

func TestWorkloadSettings(t *testing.T) {
	settings, err := mesh.ParseAnnotations(map[string]string{
		mesh.AnnotationOutside:    "example.com:8099,web.shop,later.shop,web-export.shop",
		mesh.AnnotationPermissive: "1,2",
	})
	if err != nil {
		t.Fatal(err)
	}
	web := ownedBy("StatefulSet", "web")
	got := newWorld(t, podOf("web-0", "", web, withSettings(*settings)), exportOf("web"),
		podOf("web-1", "", web, withSettings(mesh.Pod{Permissive: []uint16{2, 3, 3}})),
		serviceOf("web", "10.96.0.1", func(s *corev1.Service) { s.Spec.Ports[1].TargetPort.IntVal = 7000 }),
	).describe("shop").Namespace.Workloads[0]
	if fmt.Sprint(got.Permissive, got.Ports) != "[2] [7000 8080 9090]" || len(got.Ineffective) != 2 ||
		!strings.Contains(got.Ineffective["example.com:8099"], "no namespace com") ||
		!strings.Contains(got.Ineffective["web-export.shop"], "ExternalName") {
		t.Error(got)
	}
}

func TestCallbacks(t *testing.T) {
	optedOut := func(p *corev1.Pod) { p.Annotations = map[string]string{mesh.AnnotationInject: "false"} }
	callbacks := []kube.Callback{
		{For: "a webhook", Namespace: "shop", Service: "web", Port: 80},
		{For: "another namespace's", Namespace: "bank", Service: "web", Port: 80},
		{For: "one without a Service", Namespace: "shop", Service: "gone", Port: 80},
	}
	for name, c := range map[string]struct {
		pod  *corev1.Pod
		want string
	}{
		"with a proxy":   {podOf("web-0", ""), "web-0 8080"},
		"not yet":        {podOf("web-0", "", plain), "web-0 8080"},
		"another port":   {podOf("web-0", "", withSettings(mesh.Pod{Permissive: []uint16{80}})), "web-0 8080"},
		"permissive":     {podOf("web-0", "", withSettings(mesh.Pod{Permissive: []uint16{8080}})), ""},
		"skipped":        {podOf("web-0", "", withSettings(mesh.Pod{SkipInbound: []uint16{8080}})), ""},
		"opted out":      {podOf("web-0", "", plain, optedOut), ""},
		"scaled to zero": {podOf("db-0", ""), " 0"},
	} {
		got := ""
		for _, b := range newWorld(t, c.pod, serviceOf("web", "10.96.0.1")).describeCallbacks("shop", callbacks) {
			got += fmt.Sprint(b.Workload, " ", b.Port)
		}
		if got != c.want {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
