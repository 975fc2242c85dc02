// Package membership admits members (join.go), reports their health and removes them (cluster.go), maintains the member
// list (lead.go) and the cluster's level (level.go), and distributes and rotates the members' data keys (seal*.go).
package membership

import (
	"context"
	"slices"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/cluster/clock"
)

// Config is what a Service needs. Every field is required.
type Config struct {
	peers.Self
	State   State
	Cluster *peers.Cluster
	RPC     *rpc.Server
	Access  Access
	Clock   Clock
	Ledger  Ledger
	Home    Home
	Sealing Sealing
	// Ready must return an error while this member may not issue.
	Ready func() error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	memberWriter
	// JoinToken returns the token whose secret has this hash, used or not.
	JoinToken(hash []byte) (identity.JoinToken, bool)
	// UseJoinToken must succeed at most once for a hash, before the token expires, and only for its purpose.
	UseJoinToken(ctx context.Context, now time.Time, hash []byte, purpose string) (identity.JoinToken, error)

	SealTerms() []identity.SealTerm
	// PutSealTerm must fail with identity.ErrPrecondition while another term is pending, or if the number is not new.
	PutSealTerm(ctx context.Context, now time.Time, number uint32, keyID []byte) error
	AckSealTerm(ctx context.Context, number uint32, member string) error
	// ActivateSealTerm must fail with identity.ErrPrecondition unless every member has acknowledged the term.
	ActivateSealTerm(ctx context.Context, number uint32) error
	// DropSealTerms must drop all terms or none. It must fail with identity.ErrPrecondition if one is active or still
	// seals a value.
	DropSealTerms(ctx context.Context, numbers ...uint32) error

	// The wrapped keys of secrets are too many for SealedValues.
	Secret(name string) (*secret.Secret, error)
	// SecretKeysNotUnder returns one batch in the order of names. It must return none only at the end.
	SecretKeysNotUnder(term uint32, after string) ([]secret.WrappedKey, error)
	// RewrapSecrets must skip the keys that have changed or are gone, and count the others.
	RewrapSecrets(ctx context.Context, batch []secret.Rewrap) (int, error)
	// SealedValues must return every other ciphertext in the state.
	SealedValues() []identity.SealedValue
	// Reseal must fail with identity.ErrPrecondition if the value has changed, or identity.ErrNotFound if it is gone.
	Reseal(ctx context.Context, old identity.SealedValue, ciphertext []byte) error
}

type memberWriter interface {
	// PutMember must store a persistent key only if the member has none.
	PutMember(ctx context.Context, m identity.Member) error
	// AdmitMember replaces the record, including the key.
	AdmitMember(ctx context.Context, m identity.Member, now time.Time) error
	// RemoveMember must wrap identity.ErrNotFound for an unknown member.
	RemoveMember(ctx context.Context, id string, now time.Time) error
	// SetLevel must never lower the level.
	SetLevel(ctx context.Context, level uint32) error
}

// Clock tells the time and how far it can be trusted. *clock.Service implements it.
type Clock interface {
	Alone() bool
	Compare(all []peers.MemberHealth, now time.Time, took time.Duration) clock.Comparison
	ExplainWrongClock(c *clock.Comparison, id string) string
	// KnownTime must fail unless the time is certain enough for a step that cannot be undone.
	KnownTime(ctx context.Context) (time.Time, error)
	Steady() time.Time
	Uptime() time.Duration
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	// ListedMember returns the caller's name. It must refuse a caller that is not on this member's list of members.
	ListedMember(c rpc.Caller) (string, error)
}

// Ledger tracks how long the SVIDs that this member signed stay valid. *livesvids.Ledger implements it.
type Ledger interface {
	// MarkUnknown must return nil only once the mark is durable.
	MarkUnknown(now time.Time) error
}

// Home is the members' own Kubernetes cluster. *owncluster.Service implements it.
type Home interface {
	Forms() bool
	// VerifyPod must accept only the token of the existing member pod with that name.
	VerifyPod(ctx context.Context, token []byte, name string) (*kube.Claims, error)
}

// Service serves Join and Keyring of the Member API, and the Admin API's calls about members and data keys.
type Service struct {
	cfg  Config
	seal sealSignals
}

// New checks Sealing and starts nothing.
func New(cfg Config) (*Service, error) {
	if err := cfg.Sealing.validate(); err != nil {
		return nil, err
	}
	return &Service{cfg: cfg, seal: newSealSignals()}, nil
}

// Apply wakes the data key loops if a change concerns them.
func (s *Service) Apply(changes []identity.Change) {
	if slices.ContainsFunc(changes, concernsSeal) {
		s.WakeSeal()
	} else if slices.ContainsFunc(changes, s.lateSecret) {
		s.seal.leader.Notify()
	}
}

// WakeSeal wakes the data key loops.
func (s *Service) WakeSeal() { s.seal.wake() }
