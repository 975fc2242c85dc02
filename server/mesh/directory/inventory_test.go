package directory

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/server/checks"
)

func TestInventoriesHavePodsOutsideTheMesh(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _, _ := start(t, "", func(cluster string, to kube.Mirror) {
			if cluster != "main" {
				to.Watching(kube.Services, errors.New("allow watch on services"))
				return
			}
			meta := metav1.ObjectMeta{Namespace: "shop", Name: "web", UID: "1"}
			load(to, &corev1.Service{ObjectMeta: meta},
				&corev1.Pod{ObjectMeta: meta, Spec: corev1.PodSpec{ServiceAccountName: "web", NodeName: "n1"}})
		})
		all, gaps := s.Inventories(t.Context())
		main := all[slices.IndexFunc(all, func(i *Inventory) bool { return i.Cluster == "main" })]
		if len(main.Pods) != 1 || !slices.Equal(main.Pods[0].IDs, []string{"web"}) ||
			!slices.Equal(main.Services, []string{"main/shop/web"}) ||
			!strings.Contains(strings.Join(gaps, ""), "allow watch") {
			t.Errorf("%+v, %q", main, gaps)
		}
		var x checks.Report
		if s.Examine(t.Context(), &x); len(x.Findings) > 0 {
			t.Errorf("a search caused findings about the mesh: %v", x.Findings)
		}
		listMesh(t, s, "", "")
		if s.Examine(t.Context(), &x); len(x.Findings) == 0 {
			t.Error("no finding after a question about the mesh")
		}
	})
}
