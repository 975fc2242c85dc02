package rollout

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

type clustersWithCAs struct{ Records }

func (clustersWithCAs) KubeClusters() []identity.KubeCluster {
	return []identity.KubeCluster{
		{Name: "offline", CAPEM: []byte("one")},
		{Name: "joined", Kubeconfig: identity.KubeconfigJoined, CAPEM: []byte("two")},
		{Name: "east", Kubeconfig: "/etc/east"},
	}
}

func TestCopiesOfKubeClusters(t *testing.T) {
	l := &List{Records: clustersWithCAs{}, KubeconfigRoots: func(path string) []byte { return []byte("in " + path) }}
	got := slices.DeleteFunc(l.Copies(nil), func(c Copy) bool { return len(c.PEM) == 0 })
	want := []struct {
		kind              Kind
		name, pem, advice string
	}{
		{KubeCluster, "offline", "one", "kube add"},
		{KubeCluster, "joined", "two", "kube join"},
		{Kubeconfig, "east", "in /etc/east", "restart the members"},
	}
	if len(got) != len(want) {
		t.Fatalf("got the copies %v, want %v", got, want)
	}
	for i, w := range want {
		c := got[i]
		if c.Kind != w.kind || c.Name != w.name || string(c.PEM) != w.pem || !strings.Contains(c.Todo(), w.advice) {
			t.Errorf("got the copy %v, want %v", c, w)
		}
	}
}
