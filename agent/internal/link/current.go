package link

import (
	"context"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/agent/batching"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/task/retry"
)

// This file finds a replacement for a member that is cut off from the leader. Such a member goes on issuing, but learns
// of no revocation or ban. It cannot tell whether the others have a leader, so the agent must ask them. The session
// serves meanwhile, and stays for as long as no member is better.

const (
	// electionGrace lets most elections end before the agent spends a handshake. A large fleet waits up to
	// searchSpread longer, so that its handshakes do not all come at once.
	electionGrace = 750 * time.Millisecond
	searchSpread  = 2 * time.Second
	// leaderNews is how long a member may take to hear of a leader that another member already has.
	leaderNews = 500 * time.Millisecond
	// maxAliasPause is the longest pause between two attempts at an address that may be a load balancer's.
	maxAliasPause = 2 * time.Minute
)

// Replacement delivers a session with a current member while this session's member is cut off from the leader, or from
// the Kubernetes API server, or has failed a sidecar's call. The receiver must adopt or close it.
func (s *Session) Replacement() <-chan *Session { return s.replacement }

// watchMember runs a search whenever the member says that it is not current, until ctx ends.
func (s *Session) watchMember(ctx context.Context) {
	var searching sync.WaitGroup
	defer searching.Wait()
	stop := func() {}
	for {
		select {
		case current := <-s.current:
			stop()
			if !current {
				search, cancel := context.WithCancel(ctx)
				stop = cancel
				searching.Go(func() { s.search(search) })
			}
		case <-ctx.Done():
			stop()
			return
		}
	}
}

// noteCurrent passes on a change of the member's status, and does not block. Every message repeats the status, and a
// repetition must not restart the search.
func (s *Session) noteCurrent(m *nodev1.SyncResponse) {
	if m.Current == nil || *m.Current == !s.outOfDate {
		return
	}

	s.outOfDate = !*m.Current
	select {
	case <-s.current:
	default:
	}
	s.current <- *m.Current
}

// search tries to replace the session until ctx ends, which it also does when the replacement is adopted.
func (s *Session) search(ctx context.Context) {
	l := s.link
	for cutOff := false; !cutOff; cutOff = s.isCutOff(ctx) {
		// This wait gets no slack: an overload is expected after a taint, which is when revocations matter most. A
		// member that is too busy to hear the leader is not current, so no agent moves to it.
		if !retry.Sleep(ctx, electionGrace+batching.Spread(min(l.longestStorm(), searchSpread))) {
			return
		}
	}
	l.cfg.Log.Warn("the member has lost contact with the leader: looking for a member that is up to date",
		"member", s.Addr)
	var asking sync.WaitGroup
	defer asking.Wait()
	for _, addr := range l.Addresses() {
		named := slices.Contains(l.Members(), addr)
		if named && addr == s.Addr {
			continue
		}
		asking.Go(func() { s.keepTrying(ctx, addr, named) })
		if !retry.Sleep(ctx, Stagger+min(l.longestStorm(), BusyAfter)) {
			return
		}
	}
}

// keepTrying repeats tryReplacement until ctx ends. An address that the cluster has not named may lead back to the same
// member each time, so its attempts become rare. Otherwise the fleet would load the last member of a lost quorum.
func (s *Session) keepTrying(ctx context.Context, addr string, named bool) {
	alias := retry.Backoff{Min: max(Stagger, s.link.longestStorm()/8), Max: maxAliasPause}
	for rounds := 0; ; rounds++ {
		s.tryReplacement(ctx, addr, named, ConnectTimeout(rounds)+s.link.BackgroundSlack())
		pause := s.link.UntilNextRoundServing(rounds)
		if !named {
			pause = retry.Jitter(alias.Next())
		}
		if !retry.Sleep(ctx, pause) {
			return
		}
	}
}

// tryReplacement offers a session with the member at addr if that one is current, and this session's still is not.
// With await, it waits for the member to become current.
func (s *Session) tryReplacement(ctx context.Context, addr string, await bool, timeout time.Duration) {
	l := s.link
	other, err := l.dialBeside(addr, timeout)
	if err != nil {
		return
	}
	var current bool
	err = failover.Watch(ctx, other.Conn, func(now bool) bool {
		current = now
		return await && !current
	})
	if err != nil || !current || !retry.Sleep(ctx, leaderNews) || !s.isCutOff(ctx) {
		other.Conn.Close()
		return
	}
	if err := s.moveTo(ctx, other, timeout, "leaving a member that has lost contact with the leader"); err != nil {
		l.cfg.Log.Debug("could not move to a member that is up to date", "member", addr, "error", err)
	}
}

// dialBeside returns a session without a stream, for calls to a member beside the connected one.
func (l *Link) dialBeside(addr string, timeout time.Duration) (_ *Session, err error) {
	s := &Session{Addr: addr, ConnectedAs: l.cfg.Own(), patient: l.Slack() > 0}
	s.lags.Store(true) // until it has shown that it does not
	s.Conn, err = l.dialAs(addr, s.ConnectedAs, timeout, nil)
	return s, err
}

// moveTo opens a stream on a connection from dialBeside, which it takes over, and offers that as the replacement of s.
// It must be the same connection, because a load balancer may lead a new one to any member.
func (s *Session) moveTo(ctx context.Context, other *Session, timeout time.Duration, message string) error {
	next, err := s.link.open(ctx, other.Addr, &Attesting{ClientConn: other.Conn, patient: other.patient}, timeout, nil)
	if err != nil {
		return err
	}
	next.ConnectedAs = other.ConnectedAs // the agent may have renewed its SVID since the handshake
	if next.Lags() && !s.isCutOff(ctx) { // only a member that hears no leader is worse than one that lags
		next.Close()
		return ErrLags
	}

	if err := s.offer(ctx, next); err != nil {
		return err
	}
	s.link.cfg.Log.Warn(message, "member", s.Addr)
	return nil
}

// offer hands the owner the replacement of s, or closes it.
func (s *Session) offer(ctx context.Context, next *Session) (err error) {
	select {
	case s.replacement <- next:
		return nil
	case <-s.done:
		err = s.why
	case <-ctx.Done():
		err = ctx.Err()
	}
	next.Close()
	return err
}

// isCutOff asks the member directly, because a watch reports a new leader up to a second late. A member that is not
// ready does not count: it ends the session itself, unless it expects to recover at once.
func (s *Session) isCutOff(ctx context.Context) bool {
	asking, cancel := context.WithTimeout(ctx, BusyAfter+s.link.BackgroundSlack())
	defer cancel()
	current, _ := failover.Check(asking, s.Conn, failover.CurrentService)
	if current {
		return false
	}
	_, unready := failover.Check(asking, s.Conn, "")
	return !unready && ctx.Err() == nil
}
