// Package admission attests nodes, records their agents, and signs and renews the agents' own SVIDs.
package admission

import (
	"context"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State  State
	CA     *ca.CA
	RPC    *rpc.Server
	Audit  rpc.Audit
	Access Access
	Issuer Issuer
	Ledger Ledger
	// Ready must return an error while this member may not issue.
	Ready func() error
	// KeepsAgents reports whether an agent that renews its SVID here may keep its connection.
	KeepsAgents func() bool
	// Verifiers turn on kinds of attestation. Join tokens and Kubernetes tokens need none.
	Verifiers []node.Verifier
	// ReadBarrier is that of peers.Cluster.
	ReadBarrier func(ctx context.Context) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	agentWriter
	// JoinToken returns the token whose secret has this hash, used or not.
	JoinToken(hash []byte) (identity.JoinToken, bool)
}

type agentWriter interface {
	// PutAgent must refuse a banned agent with identity.ErrDenied.
	PutAgent(ctx context.Context, a identity.Agent) (identity.Agent, error)
	// AdmitAgent must atomically spend the join token and store the agent.
	AdmitAgent(ctx context.Context, now time.Time, hash []byte, a identity.Agent) (identity.Agent, error)
	// PutAgentKey must fail with identity.ErrExists if the agent has a different persistent key.
	PutAgentKey(ctx context.Context, id string, key []byte) error
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	// CheckAgent must refuse an agent that is banned or whose service account is no longer allowed.
	CheckAgent(a *identity.Agent) error
}

// Ledger tracks how long the SVIDs that this member signed stay valid. *livesvids.Ledger implements it.
type Ledger interface {
	RecordSent(authority string, now time.Time)
}

// Issuer verifies evidence. *issuance.Service implements it.
type Issuer interface {
	// VerifyToken must accept only a valid token of a pod in a registered kube cluster.
	VerifyToken(ctx context.Context, who rpc.Kind, token []byte) (*kube.Claims, error)
}

// Service serves Attest and Renew of the Node API.
type Service struct {
	cfg     Config
	methods map[string]*method // constant after New
	barrier sharedBarrier
}

// New starts nothing.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg}
	s.methods = s.newMethods()
	return s
}
