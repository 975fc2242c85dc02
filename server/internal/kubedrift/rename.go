package kubedrift

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/shellword"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/home"
)

// otherName returns the name of another registration for the same API server and the same tokens, or "". If own has no
// issuer, it is not registered yet, and the API server alone decides.
func otherName(all []identity.KubeCluster, own *identity.KubeCluster) string {
	for _, k := range all {
		sameServer := k.Kubeconfig == own.Kubeconfig && k.Kubeconfig != "" && !k.Joined()
		sameTokens := own.Issuer == "" || (k.Audience == own.Audience && slices.Contains(k.Issuers(), own.Issuer))
		if k.Name != own.Name && sameServer && sameTokens {
			return k.Name
		}
	}
	return ""
}

// reportRename suggests only a dry run, because no command can rename a cluster and keep its agents: their IDs contain
// the name.
func reportRename(x *checkup.Report, old, name string, both bool) {
	remove := "countersign kube delete " + shellword.Quote(old)
	effect, back := "The chart's agents use the new name, so they are rejected on a new or rebooted node", ""
	if both {
		effect = "Both names are registered, and a token that fits two registrations is rejected"
		back = ", and then run: `countersign kube delete " + shellword.Quote(name) + "`"
	}
	x.Add(checkup.Warning, "kube cluster "+old,
		fmt.Sprintf("the members' Kubernetes cluster is registered as %q, but %s is %q. %s",
			old, clusterSetting, name, effect),
		fmt.Sprintf("to keep the running agents, set the value back to %q%s. Renaming the cluster instead revokes the "+
			"SVIDs of all its pods and agents, and entries and scopes that select the old name stop matching. If you "+
			"accept that, delete the old registration. The members then use the new name, and the agents attest "+
			"again. The suggested command previews the deletion", old, back))
	x.Command(remove + " --dry-run")
}

// Guard keeps the members from registering their cluster under a second name after the setting has changed. Every token
// would fit both registrations, so all pods and agents would be rejected at once.
type Guard struct {
	Operator home.Operator
	State    State
}

// AddKubeCluster implements home.Operator.
func (g Guard) AddKubeCluster(ctx context.Context, req *adminv1.KubeCluster) (*adminv1.KubeCluster, error) {
	if other := otherName(g.State.KubeClusters(), api.KubeClusterFromWire(req)); other != "" && !req.Replace {
		return nil, fmt.Errorf("%w: cannot register the members' Kubernetes cluster as %q, because it is already "+
			"registered as %q. Change %s back", identity.ErrPrecondition, req.Name, other, clusterSetting)
	}
	return g.Operator.AddKubeCluster(ctx, req)
}
