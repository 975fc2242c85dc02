package push

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

func TestPodsAskAgainInANewGenerationOfTheirCluster(t *testing.T) {
	entry, cluster := &identity.Entry{ID: "e", Revision: 3}, identity.KubeCluster{Name: "prod", Generation: 1}
	matching := func([]identity.Selector) ([]*identity.Entry, bool) { return []*identity.Entry{entry}, true }
	h := hubWithoutState(matching, time.Now)
	h.kubeClusters = func() []identity.KubeCluster { return []identity.KubeCluster{cluster} }
	h.outdatePods()
	s, err := h.OpenSession(rpc.Caller{}, "agent", "")
	if err != nil {
		t.Fatal(err)
	}
	if err := h.setWatch(s, 1, []identity.Selector{"k8s:cluster:prod"}, []held{{id: "e", revision: 3}}); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		generation uint64
		told       int
	}{{1, 0}, {9, 1}} {
		cluster.Generation = step.generation
		h.Apply([]identity.Change{{KubeCluster: "prod"}})
		if told := len(s.takeMail().changed); told != step.told {
			t.Errorf("generation %d: %d workloads were told, want %d", step.generation, told, step.told)
		}
	}
}
