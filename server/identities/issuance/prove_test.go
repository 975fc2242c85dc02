package issuance

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

const podLabel = "k8s:pod-label:app:web"

// nodeTokens takes a token for the name of its pod's node in the cluster main, apart from a few words.
type nodeTokens struct{ Pods }

func podOn(node string) *kube.Claims {
	return &kube.Claims{
		Cluster: "main", NodeName: node, Namespace: "shop", ServiceAccount: "web", PodName: "web", PodUID: "u",
	}
}

func (nodeTokens) SetClusters([]identity.KubeCluster) error { return nil }

func (nodeTokens) Facts(context.Context, *kube.Claims) ([]identity.Selector, error) {
	return []identity.Selector{podLabel}, nil
}

func (nodeTokens) Verify(_ context.Context, token []byte, _ kube.Shown) (*kube.Claims, error) {
	switch string(token) {
	case "", "forged":
		return nil, identity.ErrUnauthenticated
	case "expired":
		return nil, errors.Join(identity.ErrUnauthenticated, identity.ErrWrongTime)
	case "no node":
		return podOn(""), nil
	}
	return podOn(string(token)), nil
}

func (nodeTokens) VerifyTerminating(_ context.Context, _ *identity.Agent, pod string, _ []byte) (*kube.Claims, error) {
	switch pod {
	case "running":
		return nil, nil
	case "unknown":
		return nil, identity.ErrUnavailable
	}
	return podOn("n1"), nil
}

type withBannedNode struct{ *storetest.State }

func (withBannedNode) NodeBanned(_, node string) bool       { return node == "banned" }
func (withBannedNode) FactsMatter([]identity.Selector) bool { return true }

func TestWhoMayProveAPod(t *testing.T) {
	type evidence = workloadv1.Evidence
	m := servertest.NewMember(t)
	s := New(Config{
		Self: m.Self, State: withBannedNode{m.State}, Pods: nodeTokens{}, RPC: m.RPC, Providers: endedProviders{},
	})
	s.LoadClusters()
	agentOn := func(cluster, node string) rpc.Call {
		record := &identity.Agent{KubeCluster: cluster, KubeNode: node}
		return rpc.Call{Caller: rpc.Caller{Kind: rpc.Agent}, Agent: record}
	}
	agent, guest := agentOn("main", "n1"), rpc.Call{Caller: rpc.Caller{Kind: rpc.Guest}}
	wrongNode, unproven, invalid := identity.RefusedWrongNode, identity.ErrUnauthenticated, identity.ErrInvalid
	for name, c := range map[string]struct {
		who      rpc.Call
		evidence *evidence
		want     error
	}{
		"the agent of its node":       {agent, &evidence{Token: "n1"}, nil},
		"the agent of another node":   {agent, &evidence{Token: "n2"}, wrongNode},
		"an agent of another cluster": {agentOn("other", "n1"), &evidence{Token: "n1"}, wrongNode},
		"an agent without a node":     {agentOn("main", ""), &evidence{Token: "no node"}, wrongNode},

		"no evidence":           {agent, &evidence{}, invalid},
		"a forged token":        {agent, &evidence{Token: "forged"}, unproven},
		"too long a token":      {agent, &evidence{Token: strings.Repeat("x", identity.MaxTokenBytes+1)}, invalid},
		"a malformed selector":  {agent, &evidence{Token: "n1", Selectors: []string{"x"}}, invalid},
		"a malformed container": {agent, &evidence{Token: "n1", ContainerId: "x"}, invalid},

		"a terminating pod without a token": {agent, &evidence{Pod: "terminating"}, nil},
		"a terminating pod's expired token": {agent, &evidence{Pod: "terminating", Token: "expired"}, nil},
		"a running pod without a token":     {agent, &evidence{Pod: "running"}, identity.ErrPrecondition},
		"a running pod's expired token":     {agent, &evidence{Pod: "running", Token: "expired"}, unproven},
		"a pod that cannot be looked up":    {agent, &evidence{Pod: "unknown"}, identity.ErrUnavailable},

		"the pod itself":              {guest, &evidence{Token: "n1"}, nil},
		"agentless, on a banned node": {guest, &evidence{Token: "banned"}, identity.RefusedBanned},
		"agentless, without a token":  {guest, &evidence{}, unproven},
		"agentless, expired":          {guest, &evidence{Token: "expired"}, unproven},
		"agentless, with a selector":  {guest, &evidence{Token: "n1", Selectors: []string{"unix:uid:0"}}, unproven},
		"agentless, with a container": {guest, &evidence{Token: "n1", ContainerId: strings.Repeat("a", 64)}, unproven},
		"agentless, naming a pod":     {guest, &evidence{Token: "n1", Pod: "terminating"}, unproven},
	} {
		sel, err := s.Prove(t.Context(), c.who, c.evidence)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
		if proven := slices.Contains(sel, "k8s:ns:shop") && slices.Contains(sel, podLabel); proven != (c.want == nil) {
			t.Errorf("%s: got the selectors %v, want the pod's namespace and label: %t", name, sel, c.want == nil)
		}
	}
}
