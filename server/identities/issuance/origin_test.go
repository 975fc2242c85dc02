package issuance

import (
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

func TestSharedTagsAreEachWorkloadsOwn(t *testing.T) {
	a, b := &identity.Agent{ID: "a"}, &identity.Agent{ID: "b"}
	east, west := &identity.KubeCluster{Name: "east"}, &identity.KubeCluster{Name: "west"}
	one, two := []identity.Selector{"k8s:node-name:one"}, []identity.Selector{"k8s:node-name:two"}
	var shared sharedTags
	for i, w := range []origin.Workload{
		{Agent: a}, {Agent: a, Cluster: east, Selectors: one}, {Agent: a, Cluster: east, Selectors: two},
		{Agent: a, Cluster: west}, {Agent: b, Cluster: west}, {Agent: b},
		{Cluster: east, Selectors: one}, {Cluster: east, Selectors: two},
	} {
		if got, want := shared.of(w), w.LastingTags(); !slices.Equal(got, want) {
			t.Errorf("workload %d has the tags %x, want %x", i, got, want)
		}
	}
}
