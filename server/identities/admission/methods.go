package admission

import (
	"context"
	"fmt"
	"sync/atomic"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks/failures"
)

// method is how this member treats one kind of evidence.
type method struct {
	// attest returns the agent's record, which is stored and not banned.
	attest func(context.Context, node.Request) (identity.Agent, error)

	accepted, refused atomic.Uint64
}

// newMethods returns a method for every kind, by its name. Later lines replace earlier ones.
func (s *Service) newMethods() map[string]*method {
	all := map[string]*method{}
	for _, k := range node.Kinds() {
		all[k.Name] = notConfigured(k)
	}
	for _, v := range s.cfg.Verifiers {
		all[v.Kind().Name] = s.verifiedBy(v)
	}
	all[node.KindKube] = s.verifiedBy(node.KubeVerifier{
		VerifyToken: s.verifyKubeToken,
		Cluster:     func(name string) (*identity.KubeCluster, bool) { return s.cfg.State.KubeCluster(name) },
	})
	all[node.KindJoin] = &method{attest: s.attestJoin}
	all[node.EvidenceLasting] = &method{attest: s.attestLasting}
	return all
}

func (s *Service) method(kind string) (*method, error) {
	if kind == "" {
		return nil, fmt.Errorf("%w: the agent sent no attestation evidence. Check the attest section of its "+
			"configuration", identity.ErrInvalid)
	}
	m, ok := s.methods[kind]
	if !ok {
		return nil, fmt.Errorf("%w: this member does not support the node attestation method %.40q. Upgrade the "+
			"members",
			identity.ErrPrecondition, kind)
	}
	return m, nil
}

func (s *Service) verifiedBy(v node.Verifier) *method {
	return &method{attest: func(ctx context.Context, r node.Request) (identity.Agent, error) {
		facts, err := v.Verify(ctx, r)
		if err != nil {
			return identity.Agent{}, err
		}
		a, err := v.Kind().Agent(s.cfg.TrustDomain, facts, s.cfg.Now())
		if err != nil {
			return identity.Agent{}, err
		}
		failures.Accepted(ctx, a)
		s.describe(ctx, &a, r)
		return s.readmit(ctx, a, r.Begin.GetRecordRevision())
	}}
}

// describe gives a new record its address, and the agent's own host name if the evidence has no name.
func (s *Service) describe(ctx context.Context, a *identity.Agent, r node.Request) {
	a.Name = identity.AgentName(a.Name, a.KubeNode, a.CommonName(), r.Begin.GetHostname())
	a.Address = rpc.CallOf(ctx).IP()
}

func notConfigured(k node.Kind) *method {
	return &method{attest: func(context.Context, node.Request) (identity.Agent, error) {
		return identity.Agent{}, fmt.Errorf("%w: this member is not configured for %s attestation. Set %s in its "+
			"configuration",
			identity.ErrPrecondition, k.Name, k.Setting)
	}}
}

func (s *Service) verifyKubeToken(ctx context.Context, token []byte) (cluster, kubeNode, account string, err error) {
	claims, err := s.cfg.Issuer.VerifyToken(ctx, rpc.Guest, token) // any caller may attest, so all count as guests
	if err != nil {
		return "", "", "", err
	}
	account = claims.Namespace + "/" + claims.ServiceAccount
	if a, err := node.KubeAgent(s.cfg.TrustDomain, claims.Cluster, claims.NodeName, s.cfg.Now()); err == nil {
		a.KubeAccount = account
		failures.Identified(ctx, a)
	}
	return claims.Cluster, claims.NodeName, account, nil
}

func (m *method) count(err error) {
	if err != nil {
		m.refused.Add(1)
	} else {
		m.accepted.Add(1)
	}
}

// Attestations counts the attempts with one kind of evidence.
type Attestations struct{ Accepted, Refused uint64 }

// Attestations returns the counts of this run, by node.Kind... and node.EvidenceLasting.
func (s *Service) Attestations() map[string]Attestations {
	out := map[string]Attestations{}
	for kind, m := range s.methods {
		out[kind] = Attestations{Accepted: m.accepted.Load(), Refused: m.refused.Load()}
	}
	return out
}
