package directory

import (
	"errors"
	"testing"
	"testing/synctest"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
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
