// Package peers describes this member and the other members to the services of package server. It holds shared types
// and no state.
package peers

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api/distrust"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/skipmembers"
)

// Self is what every service knows about the member that it runs in.
type Self struct {
	TrustDomain spiffeid.TrustDomain
	MemberID    string // this member's name
	Version     string
	Level       uint32 // the highest level that this version knows
	Key         []byte // the public half of this member's lasting key, PKIX DER; empty: it has none
	// MaxStaleness is how long this member issues without hearing from a leader.
	MaxStaleness time.Duration
	Now          func() time.Time
	Log          *slog.Logger
	LogLevel     *loglevel.Switch // of Log; nil: its level is fixed
	Tracer       *trace.Tracer    // nil: no traces
	Compromised  *distrust.List   // the keys that this member has seen revoked as compromised
}

const (
	IdleInterval = time.Minute            // how often an idle background loop checks for work
	RetryFirst   = 100 * time.Millisecond // a background loop's first delay after an error
	RetryMost    = 5 * time.Second        // its longest delay
)

// Cluster gives access to the consensus layer, as functions, because the services must not know how members agree.
// Errors must wrap identity.ErrUnavailable when there is no leader, and identity.ErrPrecondition when the leader
// refuses.
type Cluster struct {
	// Advertise is the address at which the others should reach this member, for messages.
	Advertise string
	// Staleness is the time since a leader was last heard: 0 on the leader, very large if none was since the start.
	Staleness func() time.Duration
	// Members returns the current members and their roles.
	Members func() []MemberStatus
	// Health asks every member for its status. It must work without a leader, and take a few seconds at most.
	Health func(ctx context.Context) ([]MemberHealth, error)
	// HealthUntil is Health, but stops waiting once enough accepts the answers so far. A member that is still
	// awaited is not Reachable, and has no Problem. nil: Health serves instead.
	HealthUntil func(ctx context.Context, enough func([]MemberHealth) bool) ([]MemberHealth, error)
	// AddMember admits a member. It must not wait for the new member, which cannot start before it has the answer. It
	// leaves an existing member with that address unchanged.
	AddMember func(ctx context.Context, id, address string) error
	// RemoveMember removes a member from the consensus group.
	RemoveMember func(ctx context.Context, id string) error
	// TransferLeader makes another member lead, the named one or, for "", any; it returns once that one does.
	TransferLeader func(ctx context.Context, id string) error
	// ReadBarrier returns once this member's State has every write that was acknowledged anywhere before the call.
	ReadBarrier func(ctx context.Context) error
	// Removed is closed when this member has learnt that it is a member no longer; nil: never.
	Removed <-chan struct{}
	// Diverged returns an error while this member's state differs from the cluster's, or is being rebuilt.
	Diverged func() error
	// Refused says which members refuse this one's certificate, and what to do; empty: none. nil: that is not known.
	Refused func() string
	// Reports asks another member what its agents have and use; nil: a rotation waits for that member for ever.
	Reports Reports
	// Dial connects to exactly the given member, as this member; nil: the others cannot be asked.
	Dial func(context.Context, identity.Member) (*grpc.ClientConn, error)
}

// MemberStatus is one member as the consensus layer sees it.
type MemberStatus struct {
	ID, Address   string
	Voter, Leader bool
}

// MemberHealth is a member's answer to Cluster.Health.
type MemberHealth struct {
	MemberStatus
	Reachable bool
	TimedOut  bool   // nothing at its address has answered, not even with a refusal
	Problem   string // why it is not reachable, or cannot help to commit a write
	Impaired  string // why it cannot do a leader's work
	// LastContact is how long ago the member heard from the leader; 0 on the leader.
	LastContact time.Duration
	// Applied and Commit are the last log indexes that the member has applied and knows to be committed.
	Applied, Commit uint64
	Info            []byte // an encoded MemberInfo; empty: the member sent none
}

// CanCommit reports whether the member counts towards the majority that a write needs, if it has a vote.
func (h MemberHealth) CanCommit() bool { return h.Reachable && h.Problem == "" }

// Quorum returns the size of a majority.
func Quorum(voters int) int { return voters/2 + 1 }

// Reports calls Member.Report on exactly the given member.
type Reports func(ctx context.Context, m identity.Member,
	req *memberv1.ReportRequest) (grpc.ServerStreamingClient[memberv1.ReportResponse], func(), error)

// View offers a Cluster's functions as methods, so that each service can declare the ones that it uses. It cannot add
// or remove members.
type View struct{ c *Cluster }

// View returns a View of c.
func (c *Cluster) View() View { return View{c} }

func (v View) Staleness() time.Duration { return v.c.Staleness() }

func (v View) Members() []MemberStatus { return v.c.Members() }

// Health does not wait for a member that has already left a question of the same call unanswered.
func (v View) Health(ctx context.Context) ([]MemberHealth, error) {
	all, err := v.HealthUntil(ctx, func(got []MemberHealth) bool {
		return !slices.ContainsFunc(got, func(h MemberHealth) bool {
			return !h.Reachable && h.Problem == "" && skipmembers.Check(ctx, h.ID) == nil
		})
	})
	for _, h := range all {
		if !h.Reachable {
			skipmembers.MarkAbsent(ctx, h.ID)
		}
	}
	return all, err
}

func (v View) HealthUntil(ctx context.Context, enough func([]MemberHealth) bool) ([]MemberHealth, error) {
	if v.c.HealthUntil == nil {
		return v.c.Health(ctx)
	}
	return v.c.HealthUntil(ctx, enough)
}

func (v View) ReadBarrier(ctx context.Context) error { return v.c.ReadBarrier(ctx) }

func (v View) TransferLeader(ctx context.Context, id string) error {
	return v.c.TransferLeader(ctx, id)
}

func (v View) Reports() Reports { return v.c.Reports }

func (v View) Dial(ctx context.Context, m identity.Member) (*grpc.ClientConn, error) {
	if v.c.Dial == nil {
		return nil, identity.ErrUnavailable
	}
	if err := skipmembers.Check(ctx, m.ID); err != nil {
		return nil, err
	}
	conn, err := v.c.Dial(ctx, m)
	if err != nil {
		return nil, err
	}
	if err := skipmembers.Await(ctx, m.ID, conn); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}
