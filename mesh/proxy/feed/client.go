// Package feed brings an identity, its rules and what is revoked from the agent to a proxy, and takes the
// proxy's counts back. The SDK uses it too.
package feed

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/intention"
)

// Plane is the part of proxy.Proxy that the client feeds. Its methods MUST be safe for concurrent use, and it MUST stop
// using an SVID or rules at their end without being told.
type Plane interface {
	SetIdentity(*x509svid.SVID, *x509bundle.Set)
	SetRules(to spiffeid.ID, set *intention.Set, validUntil time.Time)
	SetRevoked(keyIDs []string)
	SetRevocations(*revocation.Set)
}

// The reasons why a stream from the agent delivers nothing. They hold no names, because /ready shows them.
const (
	FaultStarting   = "waiting for the agent's first answer"
	FaultAway       = "waiting for the agent, which is not running or cannot answer now"
	FaultNoIdentity = "the agent refuses this process its identity: see countersign entry list"
	FaultOtherID    = "the proxy's identity is not among those of this process: restore its entry, or restart with --id"
	FaultRulesDue   = "waiting for the rules: the agent must reach a member of this version or later"
	FaultOldAgent   = "the agent is too old to serve rules, and inbound connections need them: upgrade the agent"
	FaultNoRules    = "the agent refuses this process its rules: see the agent's log"
	FaultNoRoom     = "the agent has no room for the rules, so inbound connections are refused: see the agent's log"
	FaultOlderRules = "the agent's rules are older than the proxy's: if the cluster was made anew, restart the proxy"
	FaultBadRules   = "the rules cannot be used, so inbound connections are refused"
)

// Fault is the state of one stream. The zero value means that the stream delivers.
type Fault struct {
	Reason string // one of the constants
	Detail string // may hold names
}

// State is what the client knows.
type State struct {
	Endpoint            string             // fixed by the first connection
	ID                  spiffeid.ID        // fixed by --id or by the first SVID
	roots               *x509bundle.Bundle // of the own trust domain; set with the first SVID
	Identity, Rules     Fault
	SVIDEnds, RulesEnds time.Time
	Revision            uint64
	RuleCount           int
}

// Client brings identity and rules from the agent to the proxy.
type Client struct {
	Conn    *grpc.ClientConn
	plane   Plane
	log     *slog.Logger
	Inbound bool // without inbound listeners, the stream of rules serves only to learn what is revoked
	// IgnoresRevocations is for a Plane that cannot enforce them. The agent then sends none, and tells the members.
	IgnoresRevocations bool

	mu      sync.Mutex // orders the writers of state
	state   atomic.Pointer[State]
	changed retry.Broadcast // after the plane and state have changed
}

// New starts nothing. A zero id means the first identity that the agent names. The caller must close Conn.
func New(endpoint func() (string, error), id spiffeid.ID, p Plane, inbound bool,
	log *slog.Logger) (*Client, error) {
	c := &Client{plane: p, log: log, Inbound: inbound}
	c.state.Store(&State{ID: id, Identity: Fault{Reason: FaultStarting}, Rules: Fault{Reason: FaultRulesDue}})
	var err error
	c.Conn, err = grpc.NewClient("passthrough:///localhost",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return c.dial(ctx, endpoint) }),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 500 * time.Millisecond,
			},
			MinConnectTimeout: 10 * time.Second,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(16<<20)))
	return c, err
}

// State returns what the client knows now. The caller must not modify it.
func (c *Client) State() *State { return c.state.Load() }

// dial looks for the agent until one has answered. It then stays with that socket: another could be another trust
// domain's.
func (c *Client) dial(ctx context.Context, find func() (string, error)) (conn net.Conn, err error) {
	endpoint := c.state.Load().Endpoint
	if endpoint == "" {
		if endpoint, err = find(); err != nil {
			return nil, err
		}
	}
	u, err := url.Parse(endpoint)
	if err != nil {
		return nil, err
	}
	if conn, err = new(net.Dialer).DialContext(ctx, u.Scheme, u.Host+u.Path); err == nil {
		c.update(func(s *State) { s.Endpoint = endpoint })
	}
	return conn, err
}

// withHeader adds the security header of the Workload Endpoint standard, section 3.
func withHeader(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true")
}

// update changes the state. It logs a fault when it begins and when it ends, not at every attempt.
func (c *Client) update(change func(*State)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	was := c.state.Load()
	s := *was
	change(&s)
	c.state.Store(&s)
	c.changed.Notify()
	switch s.Identity.Reason {
	case was.Identity.Reason:
	case "":
		c.log.Info("the proxy received its SVID", "id", s.ID.String(), "until", s.SVIDEnds)
	default:
		c.log.Warn(s.Identity.Reason, "stream", "identity", "error", s.Identity.Detail)
	}
	switch {
	case s.Rules.Reason == was.Rules.Reason, !c.Inbound:
	case s.Rules.Reason == "":
		c.log.Info("the proxy received its intentions", "rules", s.RuleCount, "revision", s.Revision)
	default:
		c.log.Warn(prose.Intentions(s.Rules.Reason), "stream", "rules", "error", s.Rules.Detail)
	}
}

// Await returns true once ok holds, or false when ctx ends.
func (c *Client) Await(ctx context.Context, ok func(*State) bool) bool {
	for {
		changed := c.changed.Changed()
		if ok(c.state.Load()) {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// KeepOpen runs stream again and again until ctx ends, and passes each of its errors to failed.
func (c *Client) KeepOpen(ctx context.Context, stream func(context.Context) error, failed func(codes.Code, string)) {
	c.keepOpen(ctx, stream, func(st *status.Status) { failed(st.Code(), identity.Printable(st.Message())) })
}

// keepOpen is KeepOpen for a caller that needs the details of the status.
func (c *Client) keepOpen(ctx context.Context, stream func(context.Context) error, failed func(*status.Status)) {
	delay := retry.Backoff{Min: 50 * time.Millisecond}
	for {
		began := time.Now()
		attempt, cancel := context.WithCancel(withHeader(ctx))
		st := status.Convert(stream(attempt))
		cancel()
		if ctx.Err() != nil {
			return
		}
		failed(st)
		if delay.Max = time.Second; st.Code() != codes.Unavailable {
			delay.Max = 5 * time.Second // each refusal costs a member work and a record
		}
		if time.Since(began) > delay.Max {
			delay.Reset()
		}
		if c.Conn.GetState() == connectivity.TransientFailure {
			c.Conn.WaitForStateChange(ctx, connectivity.TransientFailure)
		} else {
			retry.Sleep(ctx, retry.Jitter(delay.Next()))
		}
	}
}

// WatchIdentity follows the SVID. Only the agent's refusal withdraws it; after any other failure it lasts to its end.
func (c *Client) WatchIdentity(ctx context.Context) {
	c.KeepOpen(ctx, func(ctx context.Context) error {
		stream, err := workload.NewSpiffeWorkloadAPIClient(c.Conn).FetchX509SVID(ctx, &workload.X509SVIDRequest{})
		for err == nil {
			var res *workload.X509SVIDResponse
			if res, err = stream.Recv(); err == nil {
				err = c.takeIdentity(res)
			}
		}
		return err
	}, func(code codes.Code, detail string) {
		if code == codes.PermissionDenied {
			c.withdrawIdentity(Fault{FaultNoIdentity, detail})
		} else {
			c.update(func(s *State) { s.Identity = Fault{FaultAway, detail} })
		}
	})
}

func (c *Client) withdrawIdentity(f Fault) {
	c.plane.SetIdentity(nil, nil)
	c.update(func(s *State) { s.Identity, s.SVIDEnds = f, time.Time{} })
}

// takeIdentity never changes the proxy's name, because another name's rules would then guard the program.
func (c *Client) takeIdentity(res *workload.X509SVIDResponse) error {
	var ids []string
	for _, s := range res.Svids {
		ids = append(ids, s.SpiffeId)
		defer clear(s.X509SvidKey)
	}
	want := c.state.Load().ID.String()
	if want == "" && len(ids) > 0 {
		if want = ids[0]; len(ids) > 1 {
			c.log.Warn("this process has several identities, and the proxy uses the first. Choose an identity with "+
				"--id",
				"ids", ids)
		}
	}
	i := slices.Index(ids, want)
	if i < 0 {
		c.withdrawIdentity(Fault{FaultOtherID, fmt.Sprintf("expected %s, got %q", want, ids)})
		return nil
	}
	svid, err := x509svid.ParseRaw(res.Svids[i].X509Svid, res.Svids[i].X509SvidKey)
	if err != nil {
		return fmt.Errorf("reading the SVID of %s: %w", want, err)
	}
	if svid.ID.String() != want {
		return fmt.Errorf("reading the SVID of %s: the agent sent a certificate for a different SPIFFE ID, %s",
			want, svid.ID)
	}
	own, err := x509bundle.ParseRaw(svid.ID.TrustDomain(), res.Svids[i].Bundle)
	if err != nil {
		return fmt.Errorf("reading the bundle: %w", err)
	}
	bundles := c.federatedBundles(res)
	bundles.Add(own)
	c.plane.SetIdentity(svid, bundles)
	c.update(func(s *State) {
		s.ID, s.roots, s.Identity, s.SVIDEnds = svid.ID, own, Fault{}, svid.Certificates[0].NotAfter
	})
	return nil
}

// federatedBundles leaves out a bundle that cannot be read, so that a partner's fault does not stop our renewals.
func (c *Client) federatedBundles(res *workload.X509SVIDResponse) *x509bundle.Set {
	bundles := x509bundle.NewSet()
	for name, der := range res.FederatedBundles {
		var b *x509bundle.Bundle
		td, err := spiffeid.TrustDomainFromString(name)
		if err == nil {
			b, err = x509bundle.ParseRaw(td, der)
		}
		if err != nil {
			c.log.Warn("cannot parse a federated bundle, so peers in that trust domain are rejected",
				"trust_domain", name, "error", err)
			continue
		}
		bundles.Add(b)
	}
	return bundles
}
