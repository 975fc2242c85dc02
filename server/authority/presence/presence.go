// Package presence asks all members which agents and downstream clusters are connected to them, which bundle each has,
// and what each holds under an authority. Rotations wait on the result. The leader also uses it to forget absent
// agents.
package presence

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/cluster/clock"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   State
	Cluster Cluster
	CA      *ca.CA
	RPC     *rpc.Server
	Access  Access
	Clock   Clock
	Ledger  Ledger
	Push    Push
	// Downstreams lists the downstream clusters that this member knows, with their use of the authority.
	Downstreams func(authority string) []livesvids.Party
	// Open opens an authority's key.
	Open func(identity.Authority) (crypto.Signer, error)
	// KubeletsNeed is that of authority.GatesConfig.
	KubeletsNeed func(kind identity.AuthorityKind, key string) (time.Duration, error) `part:"optional"`
	// ForgetAfter is how long an agent may be absent; 0: for ever. It must be the same on every member, and at least
	// MinAbsence, because it may include up to a week in which the cluster itself was down.
	ForgetAfter time.Duration
	// BeforeForget must succeed for absent agents before they are forgotten.
	BeforeForget func(context.Context, []*identity.Agent) error
}

// Cluster is the part of the consensus layer that this package uses. peers.View implements it.
type Cluster interface {
	Members() []peers.MemberStatus
	Reports() peers.Reports
	// ReadBarrier must return nil only once this member has applied every write that was acknowledged before.
	ReadBarrier(ctx context.Context) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	// SeeAgents records that agents are connected. It must be called regularly even without IDs; otherwise the cluster
	// counts as down, and no agent as absent for that time.
	SeeAgents(ctx context.Context, now time.Time, ids []string) error
	// ForgetAgents must remove only agents that were not seen since before, and must keep every ban.
	ForgetAgents(ctx context.Context, now, before time.Time) (int, error)
	// ForgetListed must remove those of the agents that were not seen since before.
	ForgetListed(ctx context.Context, now, before time.Time, ids []string) (int, error)
}

// Clock tells the time and how far it can be trusted. *clock.Service implements it.
type Clock interface {
	// KnownTime must fail unless the time is certain enough for a step that cannot be undone.
	KnownTime(ctx context.Context) (time.Time, error)
	Now() time.Time
	StartedAt() time.Time
	Uptime() time.Duration
}

// Access decides which callers are served. *access.Service implements it.
type Access interface {
	ActiveAgents() []identity.Agent
}

// Ledger tracks how long the SVIDs that this member signed stay valid. *livesvids.Ledger implements it.
type Ledger interface {
	KnownSince() time.Time
	LiveUntil(authority string) time.Time
	LongestTTL(kind identity.AuthorityKind) time.Duration
}

// Push knows the agents that are connected to this member. *push.Service implements it.
type Push interface {
	Parties(authority string, longest time.Duration, now time.Time) []livesvids.Party
	// Lacking must list the connected agents and sidecars that do not say that they and their proxies can use alg.
	Lacking(alg identity.Algorithm) []livesvids.Party
}

// Service takes censuses and serves Report of the Member API.
type Service struct {
	cfg    Config
	opened atomic.Value // string: the last authority whose key this member could open; see CheckKeyOpens
}

// New checks ForgetAfter and starts nothing.
func New(cfg Config) (*Service, error) {
	if cfg.ForgetAfter != 0 && cfg.ForgetAfter < MinAbsence {
		return nil, fmt.Errorf("%w: the time after which absent agents are removed is too short (%v, the minimum is "+
			"%v)",
			identity.ErrInvalid, cfg.ForgetAfter, MinAbsence)
	}
	return &Service{cfg: cfg}, nil
}

// Members exchange reports on themselves, their agents and their downstream clusters. The gates in package authority
// evaluate them.

const (
	// PartyChunk is how many parties go into one message.
	PartyChunk = 1000
	// reportTime is how long each message of a member's report is waited for.
	reportTime = 5 * time.Second
	// maxParties bounds the parties in one member's report.
	maxParties = 200_000
)

// Report is one member's answer.
type Report struct {
	Member    string
	Sequence  uint64
	Signs     string // ID of the authority of this kind that it signs with; empty: none
	StartedAt time.Time
	Since     time.Time // it does not know what it signed before this time; zero: it knows everything
	Until     time.Time
	Longest   time.Duration
	NoKey     string // why it could not sign with the prepared authority
	Parties   []livesvids.Party
	// KubeletsNeed and Unpublished are the results of Config.KubeletsNeed for the prepared authority.
	KubeletsNeed time.Duration
	Unpublished  error
}

// MountedKey names what the pods that mount the bundle need of an authority: its root (DER), or the ID of its JWT key.
func MountedKey(a *identity.Authority) string {
	if a.Kind == identity.AuthorityJWT {
		return a.ID
	}
	return string(a.Anchor())
}

// OwnReport returns this member's report.
func (s *Service) OwnReport(kind identity.AuthorityKind, authority string) Report {
	longest := s.cfg.Ledger.LongestTTL(kind)
	r := Report{
		Member: s.cfg.MemberID, Sequence: s.cfg.State.Bundle().Sequence, Signs: s.cfg.CA.Signs(kind),
		StartedAt: s.cfg.Clock.StartedAt(),
		Since:     s.cfg.Ledger.KnownSince(),
		Until:     s.cfg.Ledger.LiveUntil(authority),
		Longest:   longest,
	}
	for _, a := range s.cfg.State.Authorities() {
		if a.Kind != kind || a.ID != authority || a.State != identity.AuthorityPrepared {
			continue
		}
		if err := s.CheckKeyOpens(&a); err != nil {
			r.NoKey = rpc.ShortText(err.Error())
		}
		if s.cfg.KubeletsNeed != nil {
			r.KubeletsNeed, r.Unpublished = s.cfg.KubeletsNeed(kind, MountedKey(&a))
		}
	}
	r.Parties = append(s.cfg.Push.Parties(authority, longest, s.cfg.Now()), s.cfg.Downstreams(authority)...)
	return r
}

// answer returns this member's report for a request.
func (s *Service) answer(req *memberv1.ReportRequest) Report {
	if req.Algorithm == "" {
		return s.OwnReport(identity.AuthorityKind(req.Kind), req.Authority)
	}
	r := Report{Member: s.cfg.MemberID, Parties: s.cfg.Push.Lacking(identity.Algorithm(req.Algorithm))}
	if !slices.Contains(identity.UsableAlgorithms(), req.Algorithm) {
		r.NoKey = "the member's build does not support " + rpc.ShortText(req.Algorithm)
	}
	return r
}

// CheckKeyOpens returns an error if this member cannot open an authority's key, in a token or under the seal, and so
// could not sign with it. It caches the last success.
func (s *Service) CheckKeyOpens(a *identity.Authority) error {
	key := fmt.Sprint(a.Kind, " ", a.ID, " ", a.Revision)
	if s.opened.Load() == key {
		return nil
	}
	if _, err := s.cfg.Open(*a); err != nil {
		return err
	}
	s.opened.Store(key)
	return nil
}

// Report sends this member's report to another member.
func (s *Service) Report(req *memberv1.ReportRequest,
	stream grpc.ServerStreamingServer[memberv1.ReportResponse]) error {
	kind := identity.AuthorityKind(req.Kind)
	if kind != identity.AuthorityX509 && kind != identity.AuthorityJWT || len(req.Authority) > rpc.MaxKeyID {
		return fmt.Errorf("%w: another member sent a malformed request for a usage report (authority kind %q). The "+
			"kind must be %s or %s, and the ID at most %d bytes long. This is probably a bug in Countersign",
			identity.ErrInvalid, rpc.ShortText(req.Kind), identity.AuthorityX509, identity.AuthorityJWT, rpc.MaxKeyID)
	}
	r := s.answer(req)
	msg := &memberv1.ReportResponse{Self: &memberv1.ReportResponse_Self{
		BundleSequence: r.Sequence, SignsUnder: r.Signs, StartedAt: api.TimeToWire(r.StartedAt),
		Until: api.TimeToWire(r.Until), KnowsSince: api.TimeToWire(r.Since), LongestMs: r.Longest.Milliseconds(),
		NoKey: r.NoKey, Now: api.TimeToWire(s.cfg.Clock.Now()), KubeletsNeedMs: r.KubeletsNeed.Milliseconds(),
	}}
	if r.Unpublished != nil {
		msg.Self.Unpublished = rpc.ShortText(r.Unpublished.Error())
	}
	for i := range r.Parties {
		p := &r.Parties[i]
		msg.Parties = append(msg.Parties, &memberv1.ReportResponse_Party{
			Id: p.ID, Connected: p.Connected, SeenAt: api.TimeToWire(p.Seen), BundleSequence: p.Sequence,
			Tells: p.ReportsUse, Svids: p.SVIDs, Until: api.TimeToWire(p.Until),
			Version: p.Version, AckedRevision: p.Revision, Workloads: p.Workloads,
			Hostname: p.Hostname, Address: p.Address, Instance: p.Instance,
			ClaimedSequence: p.ClaimedSequence, ClaimedMark: p.ClaimedMark, Proxy: p.Proxy, PostQuantum: p.PostQuantum,
		})
		if len(msg.Parties) == PartyChunk {
			if err := stream.Send(msg); err != nil {
				return err
			}
			msg = &memberv1.ReportResponse{}
		}
	}
	return stream.Send(msg)
}

// askReport asks another member.
func (s *Service) askReport(ctx context.Context, m identity.Member, req *memberv1.ReportRequest) (Report, error) {
	r := Report{Member: m.ID}
	report := s.cfg.Cluster.Reports()
	if report == nil {
		return r, fmt.Errorf("%w: this member is not configured to query other members. This is a bug in Countersign",
			identity.ErrUnavailable)
	}
	if err := skipmembers.Check(ctx, m.ID); err != nil {
		return r, err
	}
	ctx, cancel := idle.WithTimeout(ctx, reportTime,
		fmt.Errorf("%w: the member sent no data for %v when asked for the status of its agents. To check the "+
			"members, run: `countersign cluster status`",
			identity.ErrUnavailable, reportTime))
	defer cancel()
	began := s.cfg.Clock.Uptime()
	stream, done, err := report(ctx, m, req)
	if err != nil {
		skipmembers.MarkAbsent(ctx, m.ID)
		return r, cmp.Or(context.Cause(ctx), api.FromStatus(err))
	}
	defer done()
	off := time.Duration(0) // how far its clock, which dates its events, is ahead of ours
	for first := true; ; first = false {
		msg, err := stream.Recv()
		if err != nil {
			if errors.Is(err, io.EOF) && !first {
				return r, nil
			}
			return r, cmp.Or(context.Cause(ctx), api.FromStatus(err))
		}
		idle.Progress(ctx)
		if self := msg.Self; first && self != nil {
			r.Sequence, r.Signs = self.BundleSequence, self.SignsUnder
			if reported := api.TimeFromWire(self.Now); !reported.IsZero() {
				now := s.cfg.Clock.Now()
				off = clock.Offset(reported, now.Add(began-s.cfg.Clock.Uptime()), now)
			}
			r.StartedAt, r.Until, r.Longest = toLocalTime(self.StartedAt, off), api.TimeFromWire(self.Until),
				time.Duration(self.LongestMs)*time.Millisecond
			// Its clock may have been set since it stored this time. The later value is the safe one.
			r.Since, r.NoKey = times.Later(api.TimeFromWire(self.KnowsSince), toLocalTime(self.KnowsSince, off)),
				rpc.ShortText(self.NoKey)
			r.KubeletsNeed = time.Duration(self.KubeletsNeedMs) * time.Millisecond
			if self.Unpublished != "" {
				r.Unpublished = errors.New(rpc.ShortText(self.Unpublished))
			}
		} else if first {
			return r, fmt.Errorf("%w: the member's report on CA key usage is malformed (it lacks the member's own "+
				"status). This is probably a bug in Countersign", identity.ErrInvalid)
		}
		if len(r.Parties)+len(msg.Parties) > maxParties {
			return r, fmt.Errorf("%w: cannot check which CA keys are in use, because the member reports too many "+
				"agents (the limit is %d per member). Spread the agents over more members",
				identity.ErrExhausted, maxParties)
		}
		for _, p := range msg.Parties {
			r.Parties = append(r.Parties, livesvids.Party{
				ID: p.GetId(), Connected: p.GetConnected(), Seen: toLocalTime(p.GetSeenAt(), off),
				Sequence:   p.GetBundleSequence(),
				ReportsUse: p.GetTells(), SVIDs: p.GetSvids(), Until: api.TimeFromWire(p.GetUntil()),
				Version: rpc.ShortText(p.GetVersion()), Revision: p.GetAckedRevision(), Workloads: p.GetWorkloads(),
				Hostname: identity.AgentName(p.GetHostname()), Address: rpc.ShortText(p.GetAddress()),
				ClaimedSequence: p.GetClaimedSequence(), ClaimedMark: p.GetClaimedMark(),
				Instance: rpc.ShortText(p.GetInstance()), Proxy: rpc.ShortText(p.GetProxy()),
				PostQuantum: p.GetPostQuantum(),
			})
		}
	}
}

// toLocalTime converts a time from a clock that is ahead of ours by off. Zero stays zero.
func toLocalTime(t *timestamppb.Timestamp, off time.Duration) time.Time {
	if out := api.TimeFromWire(t); !out.IsZero() {
		return out.Add(-off)
	}
	return time.Time{}
}

// Result combines the reports of all members. A party may be connected to several members, while it moves or before a
// dead stream is noticed; then its highest reported use counts. For a disconnected party, the member that saw it last
// counts.
type Result struct {
	Reports []Report
	Leader  *Report          // nil: this member leads, knows no leader, or could not ask it
	Failed  map[string]error // members that could not be asked
	Parties map[string]livesvids.Party
	Oldest  time.Time // since when all members that answered have been running
	// LongestACME bounds the lifetimes of the certificates that present ACME clients can hold. It limits what members
	// report, and stands for what a lost member has signed. It is zero for JWT authorities.
	LongestACME time.Duration

	copies map[string][]string // by agent: its machines, if there are several
}

// Take asks all members in parallel about an authority of the kind. authority may be empty.
func (s *Service) Take(ctx context.Context, kind identity.AuthorityKind, authority string) Result {
	c := s.askAll(ctx, &memberv1.ReportRequest{Kind: string(kind), Authority: authority})
	if kind == identity.AuthorityX509 {
		c.LongestACME = s.longestACME()
	}
	return c
}

// Lacking asks all members who cannot use an algorithm. The parties are only such connected agents and sidecars, and
// NoKey marks such a member.
func (s *Service) Lacking(ctx context.Context, alg identity.Algorithm) Result {
	return s.askAll(ctx, &memberv1.ReportRequest{Kind: string(identity.AuthorityX509), Algorithm: string(alg)})
}

func (s *Service) askAll(ctx context.Context, req *memberv1.ReportRequest) Result {
	c := Result{Failed: map[string]error{}, Parties: map[string]livesvids.Party{}}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, m := range s.allMembers() {
		wg.Go(func() {
			r, err := s.answer(req), error(nil)
			if m.ID != s.cfg.MemberID {
				r, err = s.askReport(ctx, m, req)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				c.Failed[m.ID] = err
				return
			}
			c.Reports = append(c.Reports, r)
		})
	}
	wg.Wait()
	members := s.cfg.Cluster.Members()
	for i := range c.Reports {
		r := &c.Reports[i]
		leads := slices.ContainsFunc(members, func(m peers.MemberStatus) bool { return m.Leader && m.ID == r.Member })
		if leads && r.Member != s.cfg.MemberID {
			c.Leader = r
		}
		if r.StartedAt.After(c.Oldest) {
			c.Oldest = r.StartedAt
		}
	}
	c.combine()
	return c
}

func (s *Service) longestACME() (longest time.Duration) {
	for _, a := range s.cfg.State.ACMEAccounts() {
		if len(a.Clients) > 0 {
			longest = max(longest, a.TTL, a.LongestTTL)
		}
	}
	return longest
}

// allMembers returns the union of the member list and the consensus group.
func (s *Service) allMembers() []identity.Member {
	out := slices.Clone(s.cfg.State.Members())
	for _, m := range s.cfg.Cluster.Members() {
		if !slices.ContainsFunc(out, func(o identity.Member) bool { return o.ID == m.ID }) {
			out = append(out, identity.Member{ID: m.ID, Address: m.Address})
		}
	}
	return out
}
