package adminapi

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/store/featurelevel"
)

// State is the part of the replicated state that this package uses. The rules of server.State apply.
type State interface {
	entryReader
	entryWriter
	kubeStore
	agentReader
	agentWriter
	clusterReader
	TokenStore
	CreateJoinToken(ctx context.Context, t identity.JoinToken) error
	BanAndRevoke(ctx context.Context, r revocation.Record) error
	DeleteKubeClusterAndRevoke(ctx context.Context, r revocation.Record) error
	Foreign() []identity.Foreign
	History() epoch.History
	Revocations() *revocation.Set
}

type entryReader interface {
	Entry(id string) (*identity.Entry, bool)
	// Entries returns up to limit entries with IDs above after. next is empty on the last page.
	Entries(after string, limit int) (entries []*identity.Entry, next string)
	// Interests returns the labels and owners that entries name, by kube cluster.
	Interests() map[string]identity.Interest
}

type entryWriter interface {
	CreateEntry(ctx context.Context, now time.Time, e identity.Entry) (identity.Entry, error)
	// UpdateEntry must fail with identity.ErrPrecondition if ifRevision is neither 0 nor the entry's revision.
	UpdateEntry(ctx context.Context, now time.Time, e identity.Entry, ifRevision uint64) (identity.Entry, error)
	DeleteEntry(ctx context.Context, id string) error
}

type kubeStore interface {
	KubeCluster(name string) (*identity.KubeCluster, bool)
	KubeClusters() []identity.KubeCluster
	PutKubeCluster(ctx context.Context, k identity.KubeCluster, replace bool) (identity.KubeCluster, error)
	// ReplaceKubeCluster must atomically replace a registration and evict the agents that its old keys admitted.
	ReplaceKubeCluster(ctx context.Context, k identity.KubeCluster) (identity.KubeCluster, error)
	DeleteKubeCluster(ctx context.Context, name string) error
}

type agentReader interface {
	Agent(id string) (*identity.Agent, bool)
	Agents(after string, limit int) (agents []*identity.Agent, next string)
	BannedWith(a *identity.Agent) (id string, ok bool)
}

type agentWriter interface {
	BanAgent(ctx context.Context, id string) error
	EvictAgent(ctx context.Context, id string) error
	// EndBan evicts an agent even if it is banned.
	EndBan(ctx context.Context, id string) error
}

type clusterReader interface {
	Authorities() []identity.Authority
	Bundle() *identity.Bundle
	Level() uint32
	Revision() uint64
}

const (
	defaultTokenTTL = 10 * time.Minute
	maxTokenTTL     = 24 * time.Hour
	defaultPage     = 500
	maxPage         = 1000
)

// CreateToken makes a one-time join token. The secret is in the answer and nowhere else: the state keeps its hash.
func (s *Service) CreateToken(ctx context.Context,
	req *adminv1.CreateTokenRequest) (*adminv1.CreateTokenResponse, error) {
	ttl := req.Ttl.AsDuration()
	if req.Ttl == nil || ttl == 0 {
		ttl = defaultTokenTTL
	}
	if ttl < time.Second || ttl > maxTokenTTL {
		return nil, fmt.Errorf("%w: token TTL %v must be between 1s and %v", identity.ErrInvalid, ttl, maxTokenTTL)
	}
	req, old, err := s.resolveReplacement(ctx, req)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(s.checkTokenNode(req), checkTokenLabels(req)); err != nil {
		return nil, err
	}
	pin, err := s.tokenPin()
	if err != nil {
		return nil, err
	}
	secret, hash := node.NewSecret()
	token := identity.JoinToken{
		ID: newID(), Hash: hash, Purpose: req.Purpose, KubeCluster: req.KubeCluster, KubeNode: req.KubeNode,
		ExpiresAt: s.cfg.Now().Add(ttl).UTC().Truncate(time.Second), Name: req.Name, Labels: req.Labels,
		Replaces: old.agent,
	}
	content := node.Token{
		Addresses: s.tokenAddresses(old.member), Pin: pin, Secret: secret, Purpose: req.Purpose, Replaces: old.agent,
	}
	if req.Purpose == identity.JoinServer {
		content.BackupKey = s.cfg.BackupKey()
		if s.cfg.State.Level() >= featurelevel.ShortJoin {
			content.TrustDomain = s.cfg.TrustDomain.Name()
		}
	}
	text, err := node.FormatToken(content)
	if err != nil {
		return nil, err
	}
	if err := s.cfg.State.CreateJoinToken(ctx, token); err != nil {
		return nil, fmt.Errorf("creating the join token: %w", err)
	}
	rpc.About(ctx, token.ID, audit.Detail{Key: "expires_at", Value: token.ExpiresAt.Format(time.RFC3339)})
	// The removal comes second, because a dry run ends at the first write to the state. If the removal fails, nobody
	// learns the token's secret.
	if old.remove != nil {
		if err := old.remove(); err != nil {
			return nil, err
		}
	}
	if req.Replace == "" {
		old.notes = s.notesOnName(token)
	}
	if agent, err := node.JoinAgent(s.cfg.TrustDomain, token, s.cfg.Now()); err == nil { // else it is a member's
		rpc.About(ctx, agent.ID)
	}
	if old.agent != "" {
		rpc.About(ctx, "", audit.Detail{Key: "replaces", Value: old.agent})
	}
	s.cfg.Log.Info("join token created", "token", token.ID, "purpose", token.Purpose, "kube_cluster", token.KubeCluster,
		"kube_node", token.KubeNode, "expires_at", token.ExpiresAt)
	return &adminv1.CreateTokenResponse{
		Token: text, ExpiresAt: api.TimeToWire(token.ExpiresAt), Id: token.ID, Notes: old.notes, Purpose: token.Purpose,
	}, nil
}

// tokenAddresses returns the members' addresses for a join token. They come from the consensus group, because the
// stored member list follows it only after a moment. Just after a restore, that list still names the lost members.
func (s *Service) tokenAddresses(without string) (addresses []string) {
	for _, m := range s.cfg.Cluster.Members() {
		if m.ID != without {
			addresses = append(addresses, m.Address)
		}
	}
	return addresses[:min(len(addresses), node.MaxAddresses)]
}

func (s *Service) checkTokenNode(req *adminv1.CreateTokenRequest) error {
	if req.Purpose != identity.JoinAgent && req.Purpose != identity.JoinServer {
		return fmt.Errorf("%w: unknown token purpose %q, expected %s or %s",
			identity.ErrInvalid, req.Purpose, identity.JoinAgent, identity.JoinServer)
	}
	if req.KubeCluster == "" && req.KubeNode == "" {
		return nil
	}
	if req.Purpose != identity.JoinAgent {
		return fmt.Errorf("%w: only an agent's join token can name a Kubernetes node", identity.ErrInvalid)
	}
	if req.KubeCluster == "" || req.KubeNode == "" {
		return fmt.Errorf("%w: specify both the Kubernetes cluster and the node, or neither", identity.ErrInvalid)
	}
	if _, ok := s.cfg.State.KubeCluster(req.KubeCluster); !ok {
		return fmt.Errorf("%w: Kubernetes cluster %q. Register it first with \"countersign kube add NAME\"",
			identity.ErrNotFound, req.KubeCluster)
	}
	return nil
}

// tokenPin is the pin for a join token. A revoked authority below an upstream chains to the root until it expires, and
// a newcomer does not know of the revocation. Until then tokens pin the active authority instead.
func (s *Service) tokenPin() (string, error) {
	all := s.cfg.State.Authorities()
	active := slices.IndexFunc(all, func(a identity.Authority) bool {
		return a.Kind == identity.AuthorityX509 && a.State == identity.AuthorityActive
	})
	if active < 0 || len(all[active].Roots) == 0 || distrust.BelowUpstream(all) == nil {
		return s.caPin()
	}
	return node.Pin(all[active].PublicKey), nil
}

// caPin is the pin of the root that the members' certificates chain to.
func (s *Service) caPin() (string, error) {
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != identity.AuthorityX509 || a.State != identity.AuthorityActive {
			continue
		}
		key, err := anchorKey(&a)
		if err != nil {
			return "", err
		}
		return node.Pin(key), nil
	}
	return "", fmt.Errorf("%w: the trust domain has no X.509 authority yet. Try again in a moment",
		identity.ErrUnavailable)
}

// newID is the ID of an entry or a join token: 26 letters and digits, 130 random bits.
func newID() string { return rand.Text() }

func pageSize(req *adminv1.ListRequest) (int, error) {
	switch n := req.PageSize; {
	case n == 0:
		return defaultPage, nil
	case n > maxPage:
		return 0, fmt.Errorf("%w: page size %d is too large (the limit is %d)", identity.ErrInvalid, n, maxPage)
	default:
		return int(n), nil
	}
}

// GetBundle returns the trust domain's bundle and the CA pin.
func (s *Service) GetBundle(context.Context, *adminv1.Empty) (*adminv1.BundleResponse, error) {
	pin, err := s.caPin()
	if err != nil {
		return nil, err
	}
	return &adminv1.BundleResponse{Bundle: api.BundleToWire(s.cfg.State.Bundle()), CaPin: pin}, nil
}

// Status returns this member's status.
func (s *Service) Status(ctx context.Context, _ *adminv1.Empty) (*adminv1.StatusResponse, error) {
	resp := &adminv1.StatusResponse{
		TrustDomain: s.cfg.TrustDomain.Name(), MemberId: s.cfg.MemberID, Version: s.cfg.Version,
		Revision: s.cfg.State.Revision(), Issuing: true, AgentsConnected: uint32(s.cfg.Push.ConnectedAgents()),
		BundleSequence: s.cfg.State.Bundle().Sequence, Staleness: durationpb.New(s.cfg.Cluster.Staleness()),
		Degraded: s.cfg.Health.Degraded(),
	}
	resp.Degraded = append(resp.Degraded, s.cfg.Partners.TroublesAtLeader(ctx)...)
	if err := s.cfg.Health.Ready(); err != nil {
		resp.Issuing, resp.NotIssuingBecause = false, err.Error()
	}
	for _, m := range s.cfg.Cluster.Members() {
		if m.Leader {
			resp.LeaderId = m.ID
		}
		resp.Members = append(resp.Members, &adminv1.StatusResponse_MemberStatus{
			Id: m.ID, Address: m.Address, Voter: m.Voter, Leader: m.Leader,
		})
	}
	return resp, nil
}

// anchorKey is the public key of the root that members' certificates end at, for the CA pin.
func anchorKey(a *identity.Authority) ([]byte, error) {
	root, err := x509.ParseCertificate(a.Anchor())
	if err != nil {
		return nil, fmt.Errorf("parsing the root of authority %s: %w", a.ID, err)
	}
	return root.RawSubjectPublicKeyInfo, nil
}
