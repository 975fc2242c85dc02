package admission

import (
	"context"
	"crypto"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// refreshTime is how long updating a known agent's record may take. Without a leader, the old record is used.
const refreshTime = 2 * time.Second

// Attest verifies a node's evidence and returns the agent's SVID.
func (s *Service) Attest(stream grpc.BidiStreamingServer[nodev1.AttestRequest, nodev1.AttestResponse]) (err error) {
	ctx, cancel := context.WithTimeout(stream.Context(), rpc.AttestTime)
	defer cancel()
	// Check readiness before spending a token or asking an API server.
	if err := s.cfg.Ready(); err != nil {
		return err
	}
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	begin := req.GetBegin()
	if begin == nil {
		return fmt.Errorf("%w: an Attest stream starts with Begin", identity.ErrInvalid)
	}
	defer func() { s.stats.count(begin, err) }()
	key, err := ca.ParsePublicKey(begin.PublicKey) // before a one-time secret is spent on it
	if err != nil {
		return err
	}
	var record identity.Agent
	var recorded bool
	var details audit.Details
	switch e := begin.Evidence.(type) {
	case *nodev1.AttestRequest_Begin_JoinToken:
		record, recorded, err = s.attestJoin(ctx, e.JoinToken, begin.LastingKey)
	case *nodev1.AttestRequest_Begin_Lasting:
		record, err = s.attestLasting(ctx, stream, e.Lasting, begin.PublicKey)
		recorded, details = true, audit.Details{{Key: "evidence", Value: node.EvidenceLasting}}
	case *nodev1.AttestRequest_Begin_KubeToken:
		record, err = s.attestKube(ctx, e.KubeToken, begin.KubeCluster)
	case *nodev1.AttestRequest_Begin_X509Pop:
		record, err = s.attestX509Pop(stream, e.X509Pop.GetChain(), begin.PublicKey)
	default:
		err = fmt.Errorf("%w: no evidence: want a join token, a Kubernetes token, an x509pop chain or a lasting key",
			identity.ErrInvalid)
	}
	if err != nil {
		return fmt.Errorf("attesting the node: %w", err)
	}
	if !recorded {
		if err := s.auditAdmission(ctx, &record); err != nil {
			return err
		}
		if err := s.RecordAgent(ctx, record); err != nil {
			return fmt.Errorf("recording agent %s: %w", record.ID, err)
		}
	}
	svid, err := s.agentSVID(ctx, audit.AttestNode, &record, key, details...)
	if err != nil {
		return err
	}
	svid.Reattestable = node.Reattestable(record.Kind)
	svid.KeyOnRecord = len(record.Key) > 0
	s.cfg.Log.Info("agent attested", "agent", record.ID, "kind", record.Kind, "kube_cluster", record.KubeCluster,
		"kube_node", record.KubeNode, "evidence", details.Get("evidence"))
	return stream.Send(&nodev1.AttestResponse{Step: &nodev1.AttestResponse_Svid{Svid: svid}})
}

// attestJoin spends the token. From level 2 on, the same write stores the agent, so that a crash cannot waste the
// token. From level 3 on, it includes the agent's lasting key.
func (s *Service) attestJoin(ctx context.Context, secret string,
	lasting []byte) (_ identity.Agent, recorded bool, err error) {
	if err := node.CheckSecret(secret); err != nil {
		return identity.Agent{}, false, err
	}
	if len(lasting) > 0 {
		if _, err := identity.ParseLastingKey(lasting); err != nil {
			return identity.Agent{}, false, err
		}
	}
	now, hash := s.cfg.Now(), node.HashSecret(secret)
	token, ok := s.cfg.State.JoinToken(hash)
	if !ok { // this member may not have heard of it yet
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return identity.Agent{}, false, err
		}
		if token, ok = s.cfg.State.JoinToken(hash); !ok {
			return identity.Agent{}, false, access.ErrNoToken
		}
	}
	// this refusal is final, so it needs no leader, write or attempt record
	if err := token.Admits(identity.JoinAgent, now); err != nil {
		return identity.Agent{}, false, err
	}
	if level := s.cfg.State.Level(); level >= 2 {
		a, err := node.JoinAgent(s.cfg.TrustDomain, token, now)
		if err != nil {
			return identity.Agent{}, false, err
		}
		details := audit.Details{{Key: "join_token", Value: token.ID}}
		if level >= peers.LevelLastingKeys && len(lasting) > 0 {
			a.Key = lasting
			details = append(details, keyDetail(lasting))
		}
		if err := s.auditAdmission(ctx, &a, details...); err != nil {
			return identity.Agent{}, false, err
		}
		a, err = s.cfg.State.AdmitAgent(ctx, now, hash, a)
		return a, true, err
	}
	if token, err = s.cfg.State.UseJoinToken(ctx, now, hash, identity.JoinAgent); err != nil {
		return identity.Agent{}, false, err
	}
	a, err := node.JoinAgent(s.cfg.TrustDomain, token, now)
	return a, false, err
}

// auditAdmission records an attestation before the state changes. Only callers with valid evidence get here.
func (s *Service) auditAdmission(ctx context.Context, a *identity.Agent, details ...audit.Detail) error {
	return s.cfg.RPC.Record(ctx, audit.Event{
		Action: audit.AttestNode, Outcome: audit.Attempted, Subjects: []string{a.ID}, Revision: s.cfg.State.Revision(),
		Details: append(append(audit.Details{{Key: "kind", Value: a.Kind}}, nodeOf(a)...), details...),
	})
}

func (s *Service) attestKube(ctx context.Context, token, cluster string) (identity.Agent, error) {
	if len(token) == 0 || len(token) > identity.MaxTokenBytes {
		return identity.Agent{}, fmt.Errorf("%w: a token of %d bytes: want 1 to %d",
			identity.ErrInvalid, len(token), identity.MaxTokenBytes)
	}
	// any caller may attest, so all count as guests
	claims, err := s.cfg.Issuer.VerifyToken(ctx, rpc.Guest, []byte(token))
	if err != nil {
		return identity.Agent{}, err
	}
	if cluster != "" && cluster != claims.Cluster {
		return identity.Agent{}, fmt.Errorf("%w: the token is of kube cluster %q, not %q",
			identity.ErrDenied, claims.Cluster, cluster)
	}
	k, ok := s.cfg.State.KubeCluster(claims.Cluster)
	if !ok {
		return identity.Agent{}, fmt.Errorf("%w: kube cluster %q is not registered", identity.ErrDenied, claims.Cluster)
	}
	account := claims.Namespace + "/" + claims.ServiceAccount
	if !slices.Contains(k.AgentAccounts, account) {
		return identity.Agent{}, fmt.Errorf("%w: pods of service account %s may not be agents of kube cluster %q: "+
			"allow it with countersign kube add --replace --agent-account %s",
			identity.ErrDenied, account, k.Name, account)
	}
	record, err := node.KubeAgent(s.cfg.TrustDomain, claims.Cluster, claims.NodeName, s.cfg.Now())
	record.KubeAccount = account
	return record, err
}

func (s *Service) attestX509Pop(stream grpc.BidiStreamingServer[nodev1.AttestRequest, nodev1.AttestResponse],
	chain [][]byte, publicKey []byte) (identity.Agent, error) {
	if s.cfg.X509PopRoots == nil {
		return identity.Agent{}, fmt.Errorf("%w: this member is not configured for x509pop: set x509pop.ca_file",
			identity.ErrPrecondition)
	}
	// A chain that leads nowhere is refused before the stranger gets anything to sign.
	if _, err := node.VerifyX509PopChain(chain, s.cfg.X509PopRoots, s.cfg.Now()); err != nil {
		return identity.Agent{}, err
	}
	challenge := node.Challenge()
	if err := stream.Send(&nodev1.AttestResponse{
		Step: &nodev1.AttestResponse_Challenge{Challenge: challenge},
	}); err != nil {
		return identity.Agent{}, err
	}
	req, err := stream.Recv()
	if err != nil {
		return identity.Agent{}, err
	}
	now := s.cfg.Now()
	cn, fingerprint, err := node.VerifyX509Pop(chain, s.cfg.X509PopRoots, challenge, publicKey, req.GetProof(), now)
	if err != nil {
		return identity.Agent{}, err
	}
	return node.X509PopAgent(s.cfg.TrustDomain, s.cfg.X509PopKubeCluster, cn, fingerprint, now)
}

// RecordAgent stores the agent. If the same record exists, an agent that restarts is admitted even without a leader.
func (s *Service) RecordAgent(ctx context.Context, a identity.Agent) error {
	old, ok := s.cfg.State.Agent(a.ID)
	if ok && old.Banned {
		return fmt.Errorf("%w: agent %s is banned", identity.RefusedBanned, a.ID)
	}
	// A banned node may have evidence of another kind, which must not readmit it. Only an operator's token does.
	if a.Kind != node.KindJoin {
		if other, ok := s.cfg.State.BannedWith(&a); ok {
			return access.BannedWithError(&a, other)
		}
		if a.KubeNode != "" && s.cfg.State.NodeBanned(a.KubeCluster, a.KubeNode) { // a ban made below level 3
			return fmt.Errorf(
				"%w: an agent of node %q of kube cluster %q is banned. If the node is to be trusted again, %s",
				identity.ErrDenied, a.KubeNode, a.KubeCluster, access.NewTokenAdvice(&a))
		}
	}
	// An old record without an account counts as the same, so that it needs no leader.
	sameAccount := ok && (old.KubeAccount == "" || old.KubeAccount == a.KubeAccount)
	known := sameAccount && old.Kind == a.Kind && old.KubeCluster == a.KubeCluster && old.KubeNode == a.KubeNode &&
		slices.Equal(old.Selectors, a.Selectors)
	if known {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, refreshTime)
		defer cancel()
	}
	_, err := s.cfg.State.PutAgent(ctx, a)
	if err != nil && known && rpc.NoLeader(err) {
		s.cfg.Log.Warn("no leader to record an agent's attestation: its record from before stands",
			"agent", a.ID, "error", err)
		return nil
	}
	return err
}

// Renew signs a new SVID for the calling agent.
func (s *Service) Renew(ctx context.Context, req *nodev1.RenewRequest) (*nodev1.AgentSVID, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	key, err := ca.ParsePublicKey(req.PublicKey)
	if err != nil {
		return nil, err
	}
	who := rpc.CallOf(ctx)
	onRecord, refused, err := s.recordKey(ctx, who.Agent, req.LastingKey)
	if err != nil {
		return nil, err
	}
	svid, err := s.agentSVID(ctx, audit.RenewAgent, who.Agent, key)
	if err != nil {
		return nil, err
	}
	svid.Reattestable, svid.KeyOnRecord, svid.KeyRefused = node.Reattestable(who.Agent.Kind), onRecord, refused
	return svid, nil
}

func (s *Service) agentSVID(ctx context.Context, action audit.Action, a *identity.Agent, key crypto.PublicKey,
	details ...audit.Detail) (*nodev1.AgentSVID, error) {
	id, err := spiffeid.FromString(a.ID)
	if err != nil {
		return nil, fmt.Errorf("reading the agent's record: %w", err)
	}
	prepared, err := s.cfg.CA.PrepareX509(identity.Issuance{ID: id, PublicKey: key})
	if err != nil {
		return nil, fmt.Errorf("preparing the agent's SVID: %w", err)
	}
	s.cfg.Ledger.RecordSent(prepared.Authority(), s.cfg.Now())
	e := s.cfg.RPC.Event(ctx, action, audit.OK)
	e.Subjects, e.Serial, e.NotAfter, e.Revision =
		[]string{a.ID}, prepared.Serial(), prepared.NotAfter(), s.cfg.State.Revision()
	e.Details = append(append(audit.Details{{Key: "kind", Value: a.Kind}}, nodeOf(a)...), details...)
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return nil, err
	}
	svid, err := prepared.Issue()
	if err != nil {
		s.cfg.RPC.RecordFailure(e, err)
		return nil, fmt.Errorf("issuing %s: %w", id, err)
	}
	return &nodev1.AgentSVID{
		SpiffeId: id.String(), Chain: svid.Chain, Bundle: api.BundleToWire(s.cfg.State.Bundle()),
	}, nil
}

// nodeOf returns the agent's Kubernetes node as audit details.
func nodeOf(a *identity.Agent) audit.Details {
	if a.KubeNode == "" {
		return nil
	}
	return audit.Details{{Key: "kube_node", Value: a.KubeCluster + "/" + a.KubeNode}}
}
