package directory

import (
	"testing"
	"testing/synctest"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/checks"
)

func runs(p *corev1.Pod) { p.Status.Phase = corev1.PodRunning }

func TestStrictPodWithoutProxyIsReported(t *testing.T) {
	annotated := func(key string) podEdit {
		return func(p *corev1.Pod) { p.Annotations = map[string]string{key: "false"} }
	}
	for name, c := range map[string]struct {
		label string
		edit  podEdit
		want  int
	}{
		"strict":      {mesh.Strict, runs, 1},
		"permissive":  {mesh.Permissive, runs, 0},
		"no label":    {"", runs, 0},
		"with proxy":  {mesh.Strict, func(p *corev1.Pod) { p.Spec = podOf("web-0", "").Spec }, 0},
		"pending":     {mesh.Strict, pending, 0},
		"terminating": {mesh.Strict, terminating, 0},
		"hostNetwork": {mesh.Strict, onHost, 0},
		"opted out":   {mesh.Strict, annotated(mesh.AnnotationInject), 0},
		"static":      {mesh.Strict, annotated(corev1.MirrorPodAnnotationKey), 0},
		"Windows":     {mesh.Strict, func(p *corev1.Pod) { p.Spec.OS = &corev1.PodOS{Name: corev1.Windows} }, 0},
		"kube-system": {mesh.Strict, func(p *corev1.Pod) { p.Namespace = "kube-system" }, 0},
	} {
		p := podOf("web-0", "10.1.0.1", plain, runs, c.edit)
		w := newWorld(t, podOf("web-0", "10.1.0.1", plain, pending))
		w.Put(namespaceOf(p.Namespace, c.label))
		w.Put(p)
		var x checks.Report
		w.examineStrict(&x)
		if len(x.Findings) != c.want {
			t.Errorf("%s: found %v, want %d findings", name, x.Findings, c.want)
		}
	}
}

func TestJoinedMeshIsExaminedWithoutALookup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _, running := start(t, "", func(_ string, to kube.Mirror) {
			load(to, namespaceOf("shop", mesh.Strict), podOf("web-0", "10.1.0.1", plain, runs))
		})
		for want, meshes := range [][]string{nil, {"far"}} {
			var x checks.Report
			s.cfg.JoinedMeshes = func() []string { return meshes }
			s.Examine(t.Context(), &x)
			if len(x.Findings) != want || int(running.Load()) != want {
				t.Errorf("%v: found %v with %d watches, want %d of each", meshes, x.Findings, running.Load(), want)
			}
		}
	})
}
