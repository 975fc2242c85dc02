// Package access is the rpc.Policy. It has package authn judge the callers (credentials.go), derives the role that a
// request needs (roles.go), and decides which entries may give an admin's or a guarded ID. It writes nothing.
package access

import (
	"sync/atomic"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   State
	Cluster authn.Cluster
	// AdminRoles names the admins of this member's configuration, in addition to those that entries make.
	AdminRoles map[spiffeid.ID]identity.AdminRole
	Pods       authn.PodWatch
	// LooseForProvider must say why an entry matches a whole tenant of its identity provider, or return "".
	LooseForProvider func(*identity.Entry) string
}

// State is the part of the replicated state that this package uses. The rules of server.State apply.
type State interface {
	authn.State
	authn.Providers
	authn.Accounts
	DecideSecret(ids []string, name string, c secret.Capability) secret.Decision
	EntriesGiving(pattern identity.Pattern) []*identity.Entry
	GuardedSecretPolicies() []secret.Policy
	Revision() uint64

	// Downstream returns the longest-lived downstream entry with exactly this SPIFFE ID.
	Downstream(id string) (*identity.Entry, bool)
	AgentsOfMachine(a *identity.Agent) []*identity.Agent
	Revocation(key string) (*revocation.Record, bool)
}

// Service judges callers.
type Service struct {
	cfg         Config
	credentials *authn.Checker
	guarded     atomic.Pointer[guards]
}

// New checks the configured admins.
func New(cfg Config) (*Service, error) {
	if err := cfg.checkAdmins(); err != nil {
		return nil, err
	}
	s := &Service{cfg: cfg}
	s.credentials = authn.New(s.CredentialsConfig())
	return s, nil
}

// CredentialsConfig returns the parts of the check of credentials. Package authn accepts missing ones, so a member
// demands them all before it starts.
func (s *Service) CredentialsConfig() authn.Config {
	cfg := &s.cfg
	return authn.Config{
		TrustDomain: cfg.TrustDomain, Now: cfg.Now, MaxStaleness: cfg.MaxStaleness, AdminRoles: cfg.AdminRoles,
		State: cfg.State, Cluster: cfg.Cluster, Pods: cfg.Pods,
		Providers: cfg.State, Accounts: cfg.State, CheckAccount: s.CheckACMEAccount,
	}
}

// With returns a Service that judges by another state, such as the one after a planned change. looseForProvider
// replaces that of Config, and must judge by the same state.
func (s *Service) With(state State, looseForProvider func(*identity.Entry) string) *Service {
	cfg := s.cfg
	cfg.State, cfg.LooseForProvider = state, looseForProvider
	return &Service{cfg: cfg, credentials: s.credentials}
}
