package servertest

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// Member surrounds a service under test. It is m1, the leader and only member of example.org, on the real store.
// Nothing runs in the background, and its clock moves only when the test sets Now.
type Member struct {
	T       testing.TB
	TD      spiffeid.TrustDomain
	Self    peers.Self
	State   *storetest.State
	Cluster *peers.Cluster
	CA      *ca.CA      // on the real clock, and without authorities at first
	RPC     *rpc.Server // for audit records and limits; it serves nothing
	Audit   *Audit
	Sweeps  atomic.Int64 // for a CountedSweeps

	Now time.Time
	Off time.Duration // how far Jump has set the clock ahead
	// Others answer Member.Report, by name.
	Others  map[string]func(*memberv1.ReportRequest) ([]*memberv1.ReportResponse, error)
	started time.Time
}

// NewMember returns a member of a cluster at the newest level.
func NewMember(t testing.TB) *Member {
	t.Helper()
	td, now := spiffeid.RequireTrustDomainFromString("example.org"), time.Now()
	r := &Member{
		T: t, TD: td, State: storetest.New(t, td, store.Level), Audit: &Audit{}, Now: now, started: now,
		Others: map[string]func(*memberv1.ReportRequest) ([]*memberv1.ReportResponse, error){},
	}
	r.Self = peers.Self{
		TrustDomain: td, MemberID: "m1", Version: "test", Level: store.Level, MaxStaleness: time.Hour,
		Now: func() time.Time { return r.Now }, Log: slog.New(slog.DiscardHandler),
	}
	r.Cluster = &peers.Cluster{
		Staleness: func() time.Duration { return 0 },
		Members: func() (out []peers.MemberStatus) {
			for _, m := range r.State.Members() {
				out = append(out, peers.MemberStatus{
					ID: m.ID, Address: m.Address, Voter: m.ID == "m1", Leader: m.ID == "m1",
				})
			}
			return out
		},
		ReadBarrier: func(context.Context) error { return nil },
		Health:      func(context.Context) ([]peers.MemberHealth, error) { return nil, nil },
		Reports:     r.report,
	}
	r.State.Must(r.State.PutMember(t.Context(), identity.Member{ID: "m1", Address: "m1:1"}))
	var err error
	r.CA, err = ca.New(ca.Config{TrustDomain: td, MemberName: "m1", Log: r.Self.Log})
	r.State.Must(err)
	r.RPC, err = rpc.New(rpc.Config{
		Policy: admitAll{}, Audit: r.Audit, ReadBarrier: r.Cluster.ReadBarrier, Revision: r.State.Revision,
		Now: r.Self.Now, Log: r.Self.Log,
		AdmitChange: func(context.Context) error { return nil },
		Stored:      func(string, any) ([]string, bool) { return nil, true },
	})
	r.State.Must(err)
	return r
}

// admitAll stands for a member at which no caller's credential has been withdrawn.
type admitAll struct{ rpc.Policy }

func (admitAll) Admit(context.Context, rpc.Caller, authn.Door) (authn.Verdict, error) {
	return authn.Verdict{}, nil
}

// Uptime follows Now, except for jumps.
func (r *Member) Uptime() time.Duration { return r.Now.Add(-r.Off).Sub(time.Unix(0, 0)) }

// Ready says that the member may issue.
func (r *Member) Ready() error { return nil }

// WithAuthorities creates an authority of each kind and gives them to the CA.
func (r *Member) WithAuthorities() *Member {
	r.T.Helper()
	create := func(a identity.Authority, key []byte, err error) {
		r.State.Must(err)
		a.SealedKey, _ = FakeSeal(key, identity.AuthorityAD(r.TD, a.Kind, a.ID))
		r.State.Must(ErrOf(r.State.CreateAuthority(r.T.Context(), a)))
	}
	create(ca.NewX509Authority(r.TD, identity.P256, 365*24*time.Hour, r.Now))
	create(ca.NewJWTAuthority(identity.P256, 365*24*time.Hour, r.Now))
	r.State.Must(r.CA.SetAuthorities(r.State.Authorities(), FakeOpen))
	return r
}

// Node records an agent that joined by token.
func (r *Member) Node(name string) identity.Agent {
	r.T.Helper()
	a, err := node.JoinAgent(r.TD, identity.JoinToken{ID: name, Purpose: identity.JoinAgent}, r.Now)
	r.State.Must(err)
	a.AttestedAt = r.Now
	r.State.Must(ErrOf(r.State.PutAgent(r.T.Context(), a)))
	return a
}

// Instance records the agent of a cloud instance.
func (r *Member) Instance(name string) identity.Agent {
	r.T.Helper()
	_, key := NewKey(r.T)
	a, err := r.State.PutAgent(r.T.Context(), identity.Agent{
		ID: r.TD.IDString() + "/countersign/agent/aws/" + name, Kind: node.KindAWS, AttestedAt: r.Now, Key: key,
		Provider: "aws", ProviderSince: 1,
	})
	r.State.Must(err)
	return a
}

// Jump sets the clock, and no time passes.
func (r *Member) Jump(d time.Duration) { r.Now, r.Off = r.Now.Add(d), r.Off+d }

// Crowd makes the member one of three voters. off holds their clock errors, and the silent ones do not answer. It
// returns a counter of the polls.
func (r *Member) Crowd(off map[string]time.Duration, silent ...string) *int {
	r.T.Helper()
	asked := new(int)
	members := []peers.MemberStatus{
		{ID: "m1", Voter: true, Leader: true}, {ID: "m2", Voter: true}, {ID: "m3", Voter: true},
	}
	for _, m := range members[1:] {
		r.Other(m.ID, nil)
	}
	r.Cluster.Members = func() []peers.MemberStatus { return members }
	r.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
		*asked++
		var out []peers.MemberHealth
		for _, m := range members {
			now := r.Now.Add(-r.Off + off[m.ID])
			if m.ID == "m1" {
				now = r.Now
			}
			info, err := peers.MemberInfo{Version: "test", Level: r.Self.Level, Issuing: true, Now: now}.Marshal()
			if err != nil {
				return nil, err
			}
			out = append(out, peers.MemberHealth{
				MemberStatus: m, Reachable: !slices.Contains(silent, m.ID), Info: info,
			})
		}
		return out, nil
	}
	return asked
}

// Info encodes the MemberInfo of a healthy member.
func Info(edits ...func(*peers.MemberInfo)) []byte {
	i := peers.MemberInfo{
		Version: "v2", Level: store.Level, Issuing: true, DiskFree: 1 << 40, DiskTotal: 1 << 41,
		StartedAt: time.Unix(1e9, 0).UTC(), IssuerRenamed: true,
	}
	for _, e := range edits {
		e(&i)
	}
	raw, err := i.Marshal()
	if err != nil {
		panic(err)
	}
	return raw
}

// ThreeMembers returns three healthy voters.
func ThreeMembers(edits map[string]func(*peers.MemberHealth)) []peers.MemberHealth {
	all := []peers.MemberHealth{}
	for _, id := range []string{"m1", "m2", "m3"} {
		h := peers.MemberHealth{
			MemberStatus: peers.MemberStatus{ID: id, Address: id + ":8443", Voter: true, Leader: id == "m1"},
			Reachable:    true,
			Applied:      100,
			Commit:       100,
			Info:         Info(),
		}
		if e := edits[id]; e != nil {
			e(&h)
		}
		all = append(all, h)
	}
	return all
}

// Down makes a member unreachable.
func Down(h *peers.MemberHealth) {
	h.Reachable, h.Problem, h.Applied, h.Commit, h.Info = false, "connection refused", 0, 0, nil
}

// stream is what another member answers.
type stream struct {
	grpc.ClientStream
	messages []*memberv1.ReportResponse
	err      error
}

func (s *stream) Recv() (*memberv1.ReportResponse, error) {
	if len(s.messages) == 0 {
		return nil, s.err
	}
	m := s.messages[0]
	s.messages = s.messages[1:]
	return m, nil
}

func (r *Member) report(_ context.Context, m identity.Member,
	req *memberv1.ReportRequest) (grpc.ServerStreamingClient[memberv1.ReportResponse], func(), error) {
	answer := r.Others[m.ID]
	if answer == nil {
		return nil, nil, fmt.Errorf("%w: nobody is there", identity.ErrUnavailable)
	}
	messages, err := answer(req)
	if err != nil {
		return nil, nil, err
	}
	return &stream{messages: messages, err: io.EOF}, func() {}, nil
}

// Other adds an up-to-date member that reports these parties. change may edit its report.
func (r *Member) Other(name string, change func(*memberv1.ReportResponse_Self),
	parties ...*memberv1.ReportResponse_Party) {
	r.T.Helper()
	if err := r.State.PutMember(r.T.Context(), identity.Member{ID: name, Address: name + ":1"}); err != nil {
		r.T.Fatal(err)
	}
	r.Others[name] = func(req *memberv1.ReportRequest) ([]*memberv1.ReportResponse, error) {
		self := &memberv1.ReportResponse_Self{
			BundleSequence: r.State.Bundle().Sequence, SignsUnder: r.Active(identity.AuthorityKind(req.Kind)).ID,
			StartedAt: timestamppb.New(r.started.Add(r.Off)),
			LongestMs: time.Hour.Milliseconds(),
		}
		if change != nil {
			change(self)
		}
		return []*memberv1.ReportResponse{{Self: self, Parties: parties}}, nil
	}
}

func (r *Member) By(kind identity.AuthorityKind, state identity.AuthorityState) (out []identity.Authority) {
	for _, a := range r.State.Authorities() {
		if a.Kind == kind && a.State == state {
			out = append(out, a)
		}
	}
	return out
}

func (r *Member) Active(kind identity.AuthorityKind) identity.Authority {
	r.T.Helper()
	a := r.By(kind, identity.AuthorityActive)
	if len(a) != 1 {
		r.T.Fatalf("%d active %s authorities: %+v", len(a), kind, r.State.Authorities())
	}
	return a[0]
}

// CountedSweeps makes the leader sweep at every opportunity, and counts how often it does.
type CountedSweeps struct {
	*storetest.State
	N *atomic.Int64
}

func (CountedSweeps) SweepDue(time.Time) bool { return true }

func (c CountedSweeps) Sweep(ctx context.Context, now time.Time) error {
	c.N.Add(1)
	return c.State.Sweep(ctx, now)
}
