package member

import (
	"context"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/member/control"
)

// newHome makes the client of the kube cluster that this member lives in; nil if none is configured.
func (m *member) newHome() (*kube.Home, error) {
	k := m.c.Kubernetes
	if k.Cluster == "" {
		return nil, nil
	}
	return kube.NewHome(kube.HomeConfig{
		Cluster: k.Cluster, Kubeconfig: k.Kubeconfig, Namespace: k.Namespace, StatefulSet: k.StatefulSet,
		OwnToken: joinToken(m.c), Now: m.hooks.now,
	})
}

func (m *member) openKubeToken(k *identity.KubeCluster) ([]byte, error) {
	return m.data.Keyring.Open(k.Credential.SealedToken, k.TokenAD(m.td))
}

// joinToken reads the pod's token. It ignores the file's mode, which the kubelet sets.
func joinToken(c *config.Server) func() ([]byte, error) {
	return func() ([]byte, error) { return input.ReadToken(c.Kubernetes.JoinTokenPath) }
}

// homeConfig is what the server does for its kube cluster.
func (m *member) homeConfig() owncluster.Settings {
	if m.home == nil {
		return owncluster.Settings{}
	}
	k := m.c.Kubernetes
	h := owncluster.Settings{
		API: m.home, Cluster: k.Cluster, Kubeconfig: k.Kubeconfig, Audience: k.Audience, AgentAccounts: k.AgentAccounts,
		DefaultID: k.DefaultID, LikeSPIRE: k.SPIRE.Enabled, Forms: k.Forms(),
		Troubles: m.controlFaults.List,
	}
	if h.Forms {
		h.Namespace = k.Namespace
		h.Data, h.Unclaimed, h.Claim = control.BundleData, m.data.Unclaimed, m.data.Claim
		h.Rival = func(err error) {
			select {
			case m.rival <- err:
			default: // one is enough
			}
		}
	}
	return h
}

// waitUntilServing waits until this member may serve. A member that started a cluster publishes nothing until it knows
// that no other cluster was started in its place.
func (m *member) waitUntilServing(ctx context.Context) bool {
	for m.server.Ready() != nil || m.data.Unclaimed() {
		if !retry.Sleep(ctx, 100*time.Millisecond) {
			return false
		}
	}
	return true
}

// runControllers runs the leader's tasks in its kube cluster until ctx ends.
func (m *member) runControllers(ctx context.Context) {
	if m.c.Kubernetes.Cluster == "" || !m.waitUntilServing(ctx) {
		return
	}
	control.Run(ctx, control.Config{
		Kubernetes: m.c.Kubernetes, TrustDomain: m.td, AdminSocket: m.c.AdminSocket, State: m.store,
		KubeStates: m.server.KubeStates, Federations: m.server.Federations, Rules: m.server,
		Secrets: m.server, Signer: m.server, Faults: &m.controlFaults, Mounts: m.mounts, Log: m.log, Verifier: m.pods,
	})
}

// startWebhook serves the mesh's webhook, if it is configured, until the member closes. The webhook needs nothing of
// the cluster, and starts before it: its certificate should be published by the time that this member is ready, and
// its Service sends it requests.
func (m *member) startWebhook(ctx context.Context) {
	if m.c.Kubernetes.Mesh.Listen != "" {
		m.webhook = control.NewWebhook(m.c.Kubernetes, m.c.Name, m.log)
		m.run(context.WithoutCancel(ctx), m.webhook.Run)
	}
}
