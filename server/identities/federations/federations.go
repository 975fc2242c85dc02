// Package federations manages federation with other trust domains: the relationships (admin.go), the bundles that the
// leader fetches (bundles.go), and the status of the fetching (status.go). Package federation speaks the protocol.
package federations

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/write"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State      State
	Cluster    Cluster
	RPC        *rpc.Server
	Audit      rpc.Audit
	Federation Settings
	Writes     *write.Path
	// Probes has the state of this member's outside dependencies.
	Probes *probe.Monitor
}

// Cluster is the part of the consensus layer that this package uses. peers.View implements it.
type Cluster interface {
	Members() []peers.MemberStatus
	ReadBarrier(ctx context.Context) error
}

// State is the part of the replicated state that this package uses. The rules of server.State apply.
type State interface {
	Bundle() *identity.Bundle
	Revision() uint64
	Level() uint32
	Authorities() []identity.Authority

	// Federations are ordered by trust domain.
	Federations() []identity.Federation
	// Federated returns another trust domain's bundle, or nil. The same pointer means the same content.
	Federated(trustDomain string) *identity.Bundle
	// PutFederation must fail with identity.ErrExists if the relationship exists and replace is false, and with
	// identity.ErrPrecondition if ifRevision is neither 0 nor its revision.
	PutFederation(ctx context.Context, now time.Time, f identity.Federation, replace bool,
		ifRevision uint64) (identity.Federation, error)
	DeleteFederation(ctx context.Context, trustDomain string) error
	// PutFederatedBundle must fail with identity.ErrPrecondition if the bundle was fetched for another revision of the
	// relationship, or if its sequence goes back.
	PutFederatedBundle(ctx context.Context, now time.Time, trustDomain string, of uint64,
		b identity.FederatedBundle) error

	// Entries returns up to limit entries with IDs above after. next is empty on the last page.
	Entries(after string, limit int) (entries []*identity.Entry, next string)
}

// Service serves the Federation and Refreshing APIs.
type Service struct{ cfg Config }

// New checks the settings and starts nothing.
func New(cfg Config) (*Service, error) {
	if err := cfg.Federation.validate(); err != nil {
		return nil, err
	}
	cfg.Federation.RefreshHint = cmp.Or(cfg.Federation.RefreshHint, identity.DefaultRefreshHint)
	return &Service{cfg: cfg}, nil
}

// Settings say how this member fetches other trust domains' bundles and where it serves its own; zero: it does neither.
type Settings struct {
	Refresher Refresher
	// RefreshHint is how often partners are to read our bundle; 0: 5 min.
	RefreshHint time.Duration
	// Endpoints are where this member serves the bundle.
	Endpoints []Endpoint
	// DialMember connects to exactly the given member. It is used to ask the leader.
	DialMember func(ctx context.Context, m identity.Member) (*grpc.ClientConn, error)
}

// Endpoint is where our bundle is read.
type Endpoint struct{ Profile, URL string }

// Refresher asks partners for their bundles. *federation.Refresher does.
type Refresher interface {
	// Run must fetch the bundle of each relationship in source at its refresh hint and pass it to take, until ctx ends.
	Run(ctx context.Context, source func() []identity.Federation,
		take func(context.Context, identity.Federation, *identity.Bundle) (warning string, err error)) error
	// Refresh fetches one trust domain's bundle now.
	Refresh(ctx context.Context, trustDomain string, source func() []identity.Federation,
		take func(context.Context, identity.Federation, *identity.Bundle) (warning string, err error)) error
	// Status returns the refresh status; ok is false if this member has made no attempt since it became leader.
	Status(trustDomain string) (st identity.FederationStatus, ok bool)
	// Changed is called when the relationships may have changed.
	Changed()
}

func (f *Settings) enabled() bool { return f.Refresher != nil }

func (f *Settings) validate() error {
	if f.enabled() && f.DialMember == nil {
		return fmt.Errorf("%w: Federation.DialMember must be set when Federation.Refresher is set. This is a bug in "+
			"the calling program", identity.ErrInvalid)
	}
	return nil
}
