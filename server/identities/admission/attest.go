package admission

import (
	"bytes"
	"context"
	"crypto"
	"errors"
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
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks/failures"
)

// refreshTime is how long updating a known agent's record may take. Without a leader, the old record is used.
const refreshTime = 2 * time.Second

// instanceTokenAge is how long after its attestation a cloud instance may renew its SVID. Members never ask the cloud,
// so otherwise a stolen SVID would outlive the instance, and selectors the instance's role.
const instanceTokenAge = 24 * time.Hour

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
		return fmt.Errorf("%w: the first message of an Attest stream must be Begin. This is a bug in the calling "+
			"program", identity.ErrInvalid)
	}
	kind := node.EvidenceKind(begin)
	m, err := s.method(kind)
	if err != nil {
		return err
	}
	defer func() { m.count(err) }()
	key, err := ca.ParsePublicKey(begin.PublicKey) // before a one-time secret is spent on it
	if err != nil {
		return err
	}
	challenge := func(data []byte) ([]byte, error) {
		err := stream.Send(&nodev1.AttestResponse{Step: &nodev1.AttestResponse_Challenge{Challenge: data}})
		if err != nil {
			return nil, err
		}
		response, err := stream.Recv()
		return response.GetProof(), err
	}
	record, err := m.attest(ctx, node.Request{Begin: begin, Challenge: challenge, Now: s.cfg.Now})
	if err != nil {
		return fmt.Errorf("attesting the node: %w", err)
	}
	var details audit.Details
	if kind != record.Kind {
		details = audit.Details{{Key: "evidence", Value: kind}}
	}
	svid, issued, err := s.agentSVID(ctx, audit.AttestNode, &record, key, details...)
	if err != nil {
		return err
	}
	svid.Reattestable = !node.KeepsKey(record.Kind)
	svid.KeyOnRecord, svid.RecordRevision = len(record.Key) > 0, record.Revision
	svid.KeepsConnection = rpc.CallOf(ctx).BecomeAgent(svid.Chain, issued.Authority())
	s.cfg.Log.Info("agent attested", "agent", record.ID, "kind", record.Kind, "kube_cluster", record.KubeCluster,
		"kube_node", record.KubeNode, "evidence", details.Get("evidence"))
	return stream.Send(&nodev1.AttestResponse{Step: &nodev1.AttestResponse_Svid{Svid: svid}})
}

// admit audits and stores an agent whose evidence is valid, unless it is banned.
func (s *Service) admit(ctx context.Context, a identity.Agent) (identity.Agent, error) {
	var details audit.Details
	if a.Provider != "" {
		details = audit.Details{{Key: "provider", Value: a.Provider}, keyDetail(a.Key)}
	}
	if err := s.auditAdmission(ctx, &a, details...); err != nil {
		return a, err
	}
	var err error
	if a.Revision, err = s.RecordAgent(ctx, a); err != nil {
		return a, fmt.Errorf("recording agent %s: %w", a.ID, err)
	}
	return a, nil
}

// auditAdmission records an attestation before the state changes. Only callers with valid evidence get here.
func (s *Service) auditAdmission(ctx context.Context, a *identity.Agent, details ...audit.Detail) error {
	rpc.About(ctx, a.ID)
	return s.cfg.RPC.Record(ctx, audit.Event{
		Action: audit.AttestNode, Outcome: audit.Attempted, Subjects: []string{a.ID}, Revision: s.cfg.State.Revision(),
		Details: append(append(audit.Details{{Key: "kind", Value: a.Kind}}, nodeOf(a)...), details...),
	})
}

// RecordAgent stores the agent, and returns the revision of the new record, or 0 if none was written. If the same
// record exists, an agent that restarts is admitted even without a leader.
func (s *Service) RecordAgent(ctx context.Context, a identity.Agent) (revision uint64, _ error) {
	old, ok := s.cfg.State.Agent(a.ID)
	if ok && old.Banned {
		return 0, fmt.Errorf("%w: agent %s is banned", identity.RefusedBanned, a.ID)
	}
	if ok && old.Provider != "" && !bytes.Equal(old.Key, a.Key) {
		return 0, instanceTakenError(a.ID)
	}
	// A banned node may have evidence of another kind, which must not readmit it. Only an operator's token does.
	if a.Kind != node.KindJoin {
		if other, ok := s.cfg.State.BannedWith(&a); ok {
			return 0, authn.BannedWithError(&a, other)
		}
		if a.KubeNode != "" && s.cfg.State.NodeBanned(a.KubeCluster, a.KubeNode) { // a ban made below level 3
			return 0, fmt.Errorf(
				"%w: an agent on node %q of Kubernetes cluster %q is banned. If you trust the node again, %s",
				identity.ErrDenied, a.KubeNode, a.KubeCluster, authn.NewTokenAdvice(&a))
		}
	}
	// An old record without an account counts as the same, so that it needs no leader.
	sameAccount := ok && (old.KubeAccount == "" || old.KubeAccount == a.KubeAccount)
	known := sameAccount && old.Kind == a.Kind && old.KubeCluster == a.KubeCluster && old.KubeNode == a.KubeNode &&
		slices.Equal(old.Selectors, a.Selectors) && old.Provider == a.Provider && old.ProviderSince == a.ProviderSince
	if known {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, refreshTime)
		defer cancel()
	}
	stored, err := s.cfg.State.PutAgent(ctx, a)
	if err != nil && known && rpc.NoLeader(err) {
		s.cfg.Log.Warn("cannot store an agent's attestation without a leader; using its earlier record",
			"agent", a.ID, "error", err)
		return 0, nil
	}
	if errors.Is(err, identity.ErrExists) && a.Provider != "" { // another member has just admitted another key
		return 0, instanceTakenError(a.ID)
	}
	return stored.Revision, err
}

// instanceTakenError refuses a valid token of a cloud instance whose agent has another key.
func instanceTakenError(id string) error {
	return fmt.Errorf("%w: agent %s is already registered with a different persistent key (key_file). If the key was "+
		"not lost, another process is impersonating the agent. In that case, ban the agent and replace the instance. "+
		"If the key was lost, an admin with the role security can evict the agent: `countersign agent evict %s`",
		identity.ErrDenied, id, id)
}

// Renew signs a new SVID for the calling agent, and extends its connection if the agent should stay here.
func (s *Service) Renew(ctx context.Context, req *nodev1.RenewRequest) (*nodev1.AgentSVID, error) {
	if err := s.cfg.Ready(); err != nil {
		return nil, err
	}
	key, err := ca.ParsePublicKey(req.PublicKey)
	if err != nil {
		return nil, err
	}
	who := rpc.CallOf(ctx)
	if a := who.Agent; a.Provider != "" && s.cfg.Now().Sub(a.AttestedAt) > instanceTokenAge {
		return nil, fmt.Errorf("%w: agent %s must attest again, because its attestation is too old. The agent last "+
			"presented its cloud instance token at %s",
			identity.ErrPrecondition, a.ID, a.AttestedAt.Format(time.RFC3339))
	}
	failures.Renewing(ctx, *who.Agent)
	onRecord, keyRefusal, err := s.recordKey(ctx, who.Agent, req.LastingKey)
	if err != nil {
		return nil, err
	}
	svid, issued, err := s.agentSVID(ctx, audit.RenewAgent, who.Agent, key)
	if err != nil {
		return nil, err
	}
	svid.Reattestable, svid.KeyOnRecord, svid.KeyRefused = !node.KeepsKey(who.Agent.Kind), onRecord, keyRefusal
	svid.RecordRevision = who.Agent.Revision
	if s.cfg.KeepsAgents() {
		svid.KeepsConnection = who.Extend(issued.Authority(), issued.NotAfter())
	}
	svid.Agents = uint32(s.cfg.State.AgentCount()) // agents space their retries by it
	return svid, nil
}

// agentSVID audits and signs an agent's SVID. It also returns what was signed.
func (s *Service) agentSVID(ctx context.Context, action audit.Action, a *identity.Agent, key crypto.PublicKey,
	details ...audit.Detail) (*nodev1.AgentSVID, *ca.PreparedX509, error) {
	id, err := spiffeid.FromString(a.ID)
	if err != nil {
		return nil, nil, fmt.Errorf("reading the agent's record: %w", err)
	}
	recorded := a
	if stored, ok := s.cfg.State.Agent(a.ID); ok && action == audit.AttestNode { // the store has set its generation
		recorded = stored
	}
	prepared, err := s.cfg.CA.PrepareX509(
		identity.Issuance{ID: id, PublicKey: key, Digests: authn.AgentDigests(recorded)})
	if err == nil && action == audit.RenewAgent { // an attestation does not rest on the connection's SVID
		err = s.cfg.RPC.CheckNotRevoked(ctx)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("preparing the agent's SVID: %w", err)
	}
	s.cfg.Ledger.RecordSent(prepared.Authority(), s.cfg.Now())
	e := s.cfg.RPC.Event(ctx, action, audit.OK)
	e.Subjects, e.Serial, e.NotAfter, e.Revision =
		[]string{a.ID}, prepared.Serial(), prepared.NotAfter(), s.cfg.State.Revision()
	e.Details = append(append(audit.Details{{Key: "kind", Value: a.Kind}}, nodeOf(a)...), details...)
	if err := s.cfg.Audit.Record(ctx, e); err != nil {
		return nil, nil, err
	}
	svid, err := prepared.Issue()
	if err != nil {
		s.cfg.RPC.RecordFailure(e, err)
		return nil, nil, fmt.Errorf("issuing %s: %w", id, err)
	}
	return &nodev1.AgentSVID{
		SpiffeId: id.String(), Chain: svid.Chain, Bundle: api.BundleToWire(s.cfg.State.Bundle()),
	}, prepared, nil
}

// nodeOf returns the agent's name and Kubernetes node as audit details.
func nodeOf(a *identity.Agent) audit.Details {
	details := nodenames.Details(a)
	if a.KubeNode != "" {
		details = append(details, audit.Detail{Key: "kube_node", Value: a.KubeCluster + "/" + a.KubeNode})
	}
	return details
}
