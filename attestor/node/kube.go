package node

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// KubeProver proves a node by the service account token of the agent's own pod.
type KubeProver struct {
	Cluster string // the kube cluster's registered name
	Read    func() ([]byte, error)
}

func (p *KubeProver) String() string {
	return fmt.Sprintf("service account token of Kubernetes cluster %q", p.Cluster)
}

// Prove implements Prover.
func (p *KubeProver) Prove(context.Context, []byte) (*nodev1.AttestRequest_Begin, Responder, error) {
	token, err := p.Read()
	if err != nil {
		return nil, nil, fmt.Errorf("reading the agent pod's service account token: %w", err)
	}
	if len(token) == 0 || len(token) > identity.MaxTokenBytes {
		return nil, nil, fmt.Errorf("%w: the agent pod's service account token has %d bytes (expected 1 to %d)",
			identity.ErrInvalid, len(token), identity.MaxTokenBytes)
	}
	return &nodev1.AttestRequest_Begin{
		Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: string(token)}, KubeCluster: p.Cluster,
	}, nil, nil
}

// KubeVerifier accepts the token of a pod whose service account may be an agent.
type KubeVerifier struct {
	// VerifyToken must accept only a valid token of a pod in a registered kube cluster. account is NAMESPACE/NAME.
	VerifyToken func(ctx context.Context, token []byte) (cluster, kubeNode, account string, err error)
	// Cluster returns a kube cluster's registration.
	Cluster func(name string) (*identity.KubeCluster, bool)
}

// Kind implements Verifier.
func (KubeVerifier) Kind() Kind { return kindNamed(KindKube) }

// Verify implements Verifier.
func (v KubeVerifier) Verify(ctx context.Context, r Request) (Facts, error) {
	token := r.Begin.GetKubeToken()
	if len(token) == 0 || len(token) > identity.MaxTokenBytes {
		return Facts{}, fmt.Errorf("%w: the service account token has %d bytes (expected 1 to %d)",
			identity.ErrInvalid, len(token), identity.MaxTokenBytes)
	}
	cluster, kubeNode, account, err := v.VerifyToken(ctx, []byte(token))
	if err != nil {
		return Facts{}, err
	}
	if claimed := r.Begin.KubeCluster; claimed != "" && claimed != cluster {
		return Facts{}, fmt.Errorf("%w: the token is from Kubernetes cluster %q, but the agent is configured for %q",
			identity.ErrDenied, cluster, claimed)
	}
	k, ok := v.Cluster(cluster)
	if !ok {
		return Facts{}, fmt.Errorf("%w: Kubernetes cluster %q is not registered", identity.ErrDenied, cluster)
	}
	if !slices.Contains(k.AgentAccounts, account) {
		return Facts{}, fmt.Errorf("%w: service account %s is not allowed to run agents in Kubernetes cluster %q. To "+
			"allow it, repeat \"countersign kube add NAME\" with --replace --agent-account %s",
			identity.ErrDenied, account, k.Name, account)
	}
	return kubeFacts(cluster, kubeNode, account), nil
}

func kubeFacts(cluster, kubeNode, account string) Facts {
	return Facts{Name: []string{cluster, kubeNode}, KubeCluster: cluster, KubeNode: kubeNode, KubeAccount: account}
}

// KubeAgent is the record of the agent that runs as a pod on the node of the kube cluster: ID
// /countersign/agent/kube/CLUSTER/NODE, so a replaced agent pod is the same agent. The caller has verified the
// pod's token and that its service account may be an agent.
func KubeAgent(td spiffeid.TrustDomain, cluster, kubeNode string, now time.Time) (identity.Agent, error) {
	return kindNamed(KindKube).Agent(td, kubeFacts(cluster, kubeNode, ""), now)
}
