// Package secrets hands secrets to the workloads that policies name, and lets admins manage both. Start reading at
// read.go, which lists the steps. broker.go serves agents and pods, changes.go tells agents when to ask again, and
// admin.go, policies.go and uses.go serve admins. Package access enforces the guard.
//
// The subpackages databases and transit build on this one, and vaultapi serves Vault's clients. Packages secretcache
// and secretholders follow the copies that agents keep.
package secrets

import (
	"context"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/mesh/intentions"
	"countersign.io/countersign/server/secrets/secretcache"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State    State
	Cluster  Cluster
	RPC      *rpc.Server
	Audit    rpc.Audit
	Access   Access
	Issuer   Issuer
	Clock    Clock
	Planner  *effects.Planner
	Writes   *write.Path
	Logs     *logsearch.Logs
	Copies   *secretcache.Service
	Envelope secret.Envelope
	// ProveForVault is that of issuance.Service. Only VaultPrincipal needs it.
	ProveForVault func(context.Context, string, vaultlogin.Settings) (vaultlogin.Proof, time.Time, error)
	// ProveHeld is that of push.Service. Only CheckHeld needs it.
	ProveHeld func(agentID string, p *nodev1.Proof) (id string, entryGone bool, err error)
	// Ready must return an error while this member may not issue.
	Ready func() error
	// ScanLog is that of intentions.Service.
	ScanLog func(context.Context, intentions.Scan) (gaps []string, more *memberv1.LogPosition)
	// AddHolders is that of secretholders.Service. Only ListSecretUses needs it.
	AddHolders func(ctx context.Context, name string, since time.Time, lostReads bool,
		to *adminv1.ListSecretUsesResponse) error
	Reserved Reserved
	// MaxTTL is the longest lifetime of a new version. If it is zero, a version need not expire.
	MaxTTL time.Duration
}

// Reserved holds the services for the names under the reserved prefixes.
type Reserved struct {
	Logins  Logins
	Transit Transit
}

// Logins answers an allowed read of database/NAME. If the login with the ID have belongs to this caller and still
// counts, it returns that without its value, and unchanged. Before it makes a new one it must call Service.Record with
// audit.ReadSecret. ErrDenied, ErrNotFound, ErrInvalid and ErrPrecondition make the agent withdraw the workload's
// login, so a fault that may pass must wrap none of them.
type Logins func(ctx context.Context, g Grant, have string) (login *secretv1.Secret, unchanged bool, err error)

// Transit performs an operation for a proven workload. It must call Service.Authorize and Service.Record before it
// uses a key. Its caller records its errors.
type Transit func(ctx context.Context, p Principal, req *secretv1.TransitRequest) (*secretv1.TransitResponse, error)

// Principal is a workload whose identities are established.
type Principal struct {
	IDs       []string
	Selectors []identity.Selector // sorted; empty if it came with an SVID
	Basis     identity.Basis      // of that SVID
	Serial    string              // of that SVID, in hex, if it is a certificate
	Mark      uint64              // of that SVID: the revision of the revocations that it was issued after
	Agent     string              // the ID of the agent that speaks for it, if any
	Until     time.Time           // when its SVID, its token's bound or an entry ends; zero: never
	Capped    bool                // its database logins must end by Until, even if its pod lives on
	Who       audit.Who           // zero: the caller of the current gRPC call
	Spent     []string            // its leases that may end to make room for a new login, oldest first
	Extend    bool                // see ReadSecretRequest
	OneOff    bool                // likewise
	CADigest  []byte              // likewise
	ReloadsCA bool                // likewise
	// Still returns the identities that it has now, or why it has none. It runs after the audit record is written, and
	// must not wait for the network. nil: it has IDs up to Until.
	Still func() ([]string, error)

	revision uint64 // of the state just before IDs were found; 0: they do not come from the state
	watches  bool   // its agent or sidecar will report which version it has
	// restriction is that of its token at the port for Vault's clients.
	restriction vaultlogin.Restriction
}

// Grant says that the policies let a principal do one thing. Only Authorize makes one.
type Grant struct {
	Principal
	Name       string
	Capability secret.Capability
	ID         string // the identity that the policy names
	Policy     string // that policy's key
	Revision   uint64 // of the state that was decided on
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	writer
	MatchUnknownNames(sel []identity.Selector) []*identity.Entry
	Secret(name string) (*secret.Secret, error)
	SealedSecret(name string, version uint64) (*secret.Sealed, error)
	Secrets(prefix, after string, limit int) (page []*secret.Secret, next string, err error)
}

type writer interface {
	PutSecret(ctx context.Context, p secret.Put) (secret.Written, error)
	DestroySecret(ctx context.Context, name string, version uint64, ifLastID string) ([]secret.Version, error)
	write.PolicyStore
}

// Cluster reaches the leader and the other members. peers.View implements it.
type Cluster interface {
	peers.Asked
	ReadBarrier(ctx context.Context) error
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	LiveAgent(rpc.Caller) (*identity.Agent, error)
	CheckPod(id string) error
	RoleOf(rpc.Caller) identity.AdminRole
	// CheckGuard must refuse to guard IDs that an operator could still take. It returns the entries that give them.
	CheckGuard(identity.Pattern) (entries []string, err error)
}

// Issuer takes the first steps of the issuing walk. *issuance.Service implements it.
type Issuer interface {
	ProveUntil(context.Context, rpc.Call, *workloadv1.Evidence) ([]identity.Selector, time.Time, error)
	Identities(sel []identity.Selector, now time.Time) (ids []string, until time.Time, err error)
}

// Clock dates expiries. *clock.Service implements it.
type Clock interface {
	// Latest must not go back with a clock that is set back.
	Latest() time.Time
	// TimeOnRecord must follow the majority of the members where this one's clock is wrong.
	TimeOnRecord(ctx context.Context) time.Time
}

// Service serves the Broker API for workloads, the Secrets API for admins, and the SecretReads API for members.
type Service struct {
	cfg         Config
	ownIDs      string // the prefix of the IDs of agents and members
	watchers    watchers
	collections chan struct{} // one element for each ListSecretUses
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{
		cfg: cfg, ownIDs: cfg.TrustDomain.IDString() + "/" + identity.ReservedPath + "/",
		collections: make(chan struct{}, maxCollections),
	}
}
