package server_test

import (
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest/world"
)

func TestExplanationsSeeEveryBan(t *testing.T) {
	w := world.NewScopeWorld(t)
	const prefix = world.SecretsTD + "/countersign/agent/join/"
	for _, a := range []identity.Agent{
		{ID: prefix + "banned", KubeCluster: "k", KubeNode: "n1", Selectors: []identity.Selector{"agent:label:a:1"}},
		{ID: prefix + "twin", KubeCluster: "k", KubeNode: "n1", Selectors: []identity.Selector{"agent:label:a:2"}},
		{ID: prefix + "other", KubeCluster: "k", KubeNode: "n2", Selectors: []identity.Selector{"agent:label:a:3"}},
	} {
		a.Kind, a.Selectors = "join_token", append([]identity.Selector{"agent:kind:join_token"}, a.Selectors...)
		w.OK(w.State.PutAgent(t.Context(), a))
	}
	w.State.Must(w.State.BanAgent(t.Context(), prefix+"banned"))
	for selectors, want := range map[string]bool{
		"agent:id:" + prefix + "banned":  true,
		"agent:id:" + prefix + "twin":    true,
		"agent:id:" + prefix + "other":   false,
		"agent:label:a:1":                true,
		"agent:label:a:2":                true,
		"agent:label:a:3":                false,
		"agent:kind:join_token":          false,
		"k8s:cluster:k k8s:node-name:n1": true,
		"k8s:cluster:k k8s:node-name:n2": false,
	} {
		res, err := adminv1.NewLiveClient(w.Root).ExplainEntries(t.Context(),
			&adminv1.ExplainEntriesRequest{Selectors: strings.Fields(selectors)})
		w.OK(res, err)
		if got := res.Workloads[0].Refusal; strings.Contains(got, "is banned") != want {
			t.Errorf("%s: refusal = %q, want a ban: %t", selectors, got, want)
		}
	}
}
