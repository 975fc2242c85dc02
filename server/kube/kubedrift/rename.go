package kubedrift

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/kube/owncluster"
)

// otherName returns the name of another registration for the same API server and the same tokens, or "". If own has no
// issuer, it is not registered yet, and the API server alone decides. If it has no audience, any audience matches.
func otherName(all []identity.KubeCluster, own *identity.KubeCluster) string {
	for _, k := range all {
		sameServer := k.Kubeconfig == own.Kubeconfig && k.Kubeconfig != "" && !k.Joined()
		sameAudience := own.Audience == "" || k.Audience == own.Audience
		sameTokens := own.Issuer == "" || (sameAudience && slices.Contains(k.Issuers(), own.Issuer))
		if k.Name != own.Name && sameServer && sameTokens {
			return k.Name
		}
	}
	return ""
}

// reportRename advises setting the name back. A renamed cluster cannot keep its agents, whose IDs contain the name.
//
// A restore into another cluster can look the same. The old name would then give that cluster's pods the IDs of the
// lost one, so the advice names that exception first.
func (c Checker) reportRename(x *checks.Report, old string, both bool) {
	name := c.Settings.Cluster
	effect := "Agents that use the new name are rejected"
	how, command := c.setBack(old)
	todo := "if the members were restored into another cluster, keep the new name and follow " + kube.LostClusterGuide +
		". Otherwise, to keep the running agents, " + how
	if both { // Either may be the stale one, and keeping that could give the pods the IDs of a lost cluster.
		effect = "Both names are registered, and a token that fits two registrations is rejected"
		todo = "keep the name under which this cluster's pods got their IDs. Once all members have that name as " +
			`their value, delete the other one with "countersign kube delete NAME"`
		command = ""
	}
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.KubeCluster(old),
		Problem: fmt.Sprintf("the members' Kubernetes cluster is registered as %q, but %s is %q. %s",
			old, clusterSetting, name, effect),
		Remedy:  todo,
		Command: command,
	})
}

// setBack says how to restore the cluster's name.
func (c Checker) setBack(old string) (how, command string) {
	if !c.Settings.Forms {
		return fmt.Sprintf("set kubernetes.cluster back to %q in each member's configuration, and restart the members "+
			"one at a time", old), ""
	}
	how, command = c.setValue("cluster", old)
	return fmt.Sprintf("set the value back to %q", old) + how, command
}

// Guard keeps the members from registering their cluster under a second name after the setting has changed. Every token
// would fit both registrations, so all pods and agents would be rejected at once. With another audience, any pod
// could choose between the IDs of both names, one of which may be that of a lost cluster.
type Guard struct {
	Operator owncluster.Operator
	State    state.Reader
}

// AddKubeCluster implements owncluster.Operator.
func (g Guard) AddKubeCluster(ctx context.Context, req *adminv1.KubeCluster) (*adminv1.KubeCluster, error) {
	own := api.KubeClusterFromWire(req)
	own.Audience = ""
	if other := otherName(g.State.KubeClusters(), own); other != "" && !req.Replace {
		// Members cut this text at 256 bytes, so the exception comes before the advice.
		return nil, fmt.Errorf("%w: cannot register the members' Kubernetes cluster as %q, because it is already "+
			"registered as %q. Unless the members were restored into another cluster, undo the change to %s",
			identity.ErrPrecondition, req.Name, other, clusterSetting)
	}
	return g.Operator.AddKubeCluster(ctx, req)
}
