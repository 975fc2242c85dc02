// Package link connects the agent to the members of the CA cluster. It chooses a member, holds the one current session,
// fails calls over to other members, and extends its timeouts while the cluster is overloaded.
//
// The owner drives the link: it opens a session with Connect, starts it, publishes it with Use, and connects again when
// the session is done. The link knows nothing about workloads or files.
package link

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/api/errcode"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/trace"
)

const (
	// AttemptTimeout is the time to connect to one member and get its state, in the first round; see ConnectTimeout.
	AttemptTimeout = 3 * time.Second
	// MaxConnectTimeout is the same after several failed rounds.
	MaxConnectTimeout = 24 * time.Second
	// Stagger is the delay before another member is tried in parallel, if a host does not answer.
	Stagger = 250 * time.Millisecond
	// BusyAfter is that delay if the host answers: its member is frozen, or as busy as the others.
	BusyAfter = time.Second
	// CallTimeout bounds one RPC.
	CallTimeout = 5 * time.Second
	// CallTries is how many members one call is tried at.
	CallTries = 3

	retryAddress    = time.Second            // before a failed member is tried again while others are pending
	probeAfter      = 300 * time.Millisecond // a call that takes longer has its member probed
	probeTimeout    = 500 * time.Millisecond
	probeEvery      = time.Second
	forgetHungAfter = time.Minute      // see probeTimeout
	maxBackoff      = 10 * time.Second // between rounds over the members
	servingBackoff  = 2 * time.Second  // the same while the agent serves SVIDs, which a ban may have ended
	smallFleet      = 1000             // up to so many agents may use servingBackoff
	maxMembers      = 64
	// maxResponse has room for a full batch of workloads with 64 large SVIDs each, and the bundles of all partners.
	maxResponse = 64 << 20
)

// Config configures a link. Log, Anchors, Own and UntilFirstLoss are mandatory.
type Config struct {
	Servers        []string // the configured members, host:port
	Version        string   // sent to members, informational
	Hostname       string   // likewise
	Instance       string   // see nodev1.Hello; empty: a random one
	KernelLacks    uint32   // likewise
	HasCertificate bool     // likewise
	Log            *slog.Logger
	Tracer         *trace.Tracer // nil: no traces
	// Dial opens a connection to a member; nil: TCP.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Anchors returns the trust anchors for members. It is called at each handshake.
	Anchors func() trust.Anchors
	// Own returns the agent's own SVID, or nil if it has none.
	Own func() *trust.AgentSVID
	// PodToken reads the token that a sidecar presents instead of an SVID. It is nil for a node's agent.
	PodToken func() (string, error)
	// Compromised is reported to each member. It may be nil.
	Compromised *distrust.List
	// RevocationDigests describes the revocations that the agent has; nil: it has none.
	RevocationDigests func() []uint64
	// DescribeHistory adds what the agent has seen to the Hello of a Sync stream. It may be nil.
	DescribeHistory func(*nodev1.Hello)
	// UntilFirstLoss returns the time, up to limit, until a workload loses its SVID unless a member answers.
	UntilFirstLoss func(now time.Time, limit time.Duration) time.Duration
	// Clock is the node's. It may be nil.
	Clock *hostclock.Clock
}

// Link is the agent's connection to the cluster as its callers see it: one session, or the reason why there is none.
type Link struct {
	cfg    Config
	dialer resolve.Dialer
	order  failover.Order
	slot   time.Time // a random moment before the start: see UntilNextRound

	instance string // tells this process from others with the same key

	members atomic.Pointer[[]string]  // as pushed; nil until then
	seeds   atomic.Pointer[[]string]  // from the newest join token; nil: none
	boot    atomic.Pointer[bootOrder] // nil once there has been a session
	fleet   atomic.Uint32             // how many agents the cluster has
	kept    atomic.Pointer[Attesting] // see Keep

	kubeRound *semaphore.Weighted // lets one request at a time look for a member that reaches the API server

	reachedNoHost atomic.Bool // see ReachedNoHost

	mu           sync.Mutex // guards what follows, and is never held while a function of cfg runs
	sess         *Session
	reason       error           // why there is none; nil until every member was tried
	changed      retry.Broadcast // fires whenever one of the above changes
	revision     uint64          // the newest that a member has told
	sequence     uint64          // of the newest bundle that was pushed
	lastEnded    time.Time       // when the last session ended
	hung         int             // sessions in a row that ended because the member did not answer a probe
	hungAt       time.Time       // the last of them
	overloadEnds time.Time       // see ExpectReconnectStorm

	pausedUntil  [KubeUnreachable + 1]time.Time // by cause: RetryTokenElsewhere does nothing before this time
	clockWitness string                         // the member that last confirmed the dates of another
}

// New returns a link without a session. It starts nothing.
func New(cfg Config) *Link {
	// A dead host is noticed by the kernel; the process on it by gRPC's keep-alive.
	tcp := &net.Dialer{
		KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: 2 * time.Second, Count: 3},
	}
	l := &Link{
		cfg: cfg, dialer: resolve.Dialer{Connect: tcp.DialContext}, instance: cmp.Or(cfg.Instance, rand.Text()),
		slot: time.Now().Add(-batching.Spread(time.Hour)), kubeRound: semaphore.NewWeighted(1),
	}
	if cfg.Dial != nil { // it gets the addresses as they are, and resolves them itself
		l.dialer.Lookup = func(_ context.Context, host string) ([]string, error) { return []string{host}, nil }
		l.dialer.Connect = func(ctx context.Context, _, addr string) (net.Conn, error) { return cfg.Dial(ctx, addr) }
	}
	return l
}

// Dialer returns what the link resolves names and opens connections with.
func (l *Link) Dialer() *resolve.Dialer { return &l.dialer }

// Use makes s the session that serves calls. If s is nil, callers wait for the next session.
func (l *Link) Use(s *Session) { l.set(s, nil) }

func (l *Link) set(s *Session, reason error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.sess != nil {
		l.lastEnded = time.Now()
	}
	if s != nil {
		l.boot.Store(nil)
	}
	l.sess, l.reason = s, reason
	l.changed.Notify()
}

// Down records that no member is usable. Callers get the reason at once instead of waiting.
func (l *Link) Down(reason error) { l.set(nil, reason) }

// NotReady returns the reason why there is no session, or nil if there is one.
func (l *Link) NotReady() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.sess != nil:
		return nil
	case l.reason != nil:
		return errNoMember(l.reason)
	}
	return fmt.Errorf("%w: the agent is still connecting to a member of the CA cluster", identity.ErrUnavailable)
}

// Outage is like NotReady, but also returns nil during the first round over the members.
func (l *Link) Outage() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.reason == nil {
		return nil
	}
	return errNoMember(l.reason)
}

func errNoMember(reason error) error {
	return fmt.Errorf("%w: cannot connect to any member of the CA cluster: %w",
		identity.ErrUnavailable, errcode.Flatten(reason))
}

// Status returns the address of the connected member (empty: none), and the newest revision seen.
func (l *Link) Status() (member string, revision uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.sess != nil {
		member = l.sess.Addr
	}
	return member, l.revision
}

// LastContact is now while there is a session, else when the last one ended; zero: there was none.
func (l *Link) LastContact(now time.Time) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.sess != nil {
		return now
	}
	return l.lastEnded
}

// Acquire waits while a member is being looked for. The session must be released.
func (l *Link) Acquire(ctx context.Context) (*Session, error) {
	for {
		l.mu.Lock()
		s, reason, changed := l.sess, l.reason, l.changed.Changed()
		if s != nil {
			s.calls++
		}
		l.mu.Unlock()
		if s != nil {
			return s, nil
		}
		if reason != nil {
			return nil, errNoMember(reason)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: waiting for a member of the cluster: %w", identity.ErrUnavailable, ctx.Err())
		}
	}
}

// Release ends a use of the session that Acquire returned.
func (l *Link) Release(s *Session) {
	l.mu.Lock()
	s.calls--
	idle := s.retired && s.calls == 0
	l.mu.Unlock()
	if idle {
		s.Close()
	}
}

// Retire lets a replaced session's calls end before its connection goes.
func (l *Link) Retire(s *Session) {
	s.StopSync()
	l.mu.Lock()
	s.retired = true
	idle := s.calls == 0
	l.mu.Unlock()
	if idle {
		s.Close()
	}
}

// Fail ends a session that did not serve a call, so that the next member is tried.
func (l *Link) Fail(s *Session, err error) {
	l.mu.Lock()
	mine := l.sess == s
	if mine {
		l.sess, l.lastEnded = nil, time.Now()
		l.noteFailure(err)
		l.changed.Notify()
	}
	l.mu.Unlock()
	if mine {
		s.end(err)
	}
}

// noteFailure lengthens the timeouts if a session has ended because its member hung. The caller holds mu.
func (l *Link) noteFailure(err error) {
	if errors.Is(err, errHung) {
		l.hung, l.hungAt = l.hung+1, time.Now()
		l.extendOverload(l.longestStorm()) // all its agents move, or all members are overloaded
	}
}
