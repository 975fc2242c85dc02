package link

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

// waitForCurrent is how long the agent waits for other members after a lagging one has answered.
const waitForCurrent = 2 * time.Second

// Connect opens a session with the first member that answers. It begins with the connection that Keep was given.
//
// If a host does not answer, the next member is tried in parallel, which keeps a failover under a second. If the host
// answers but its member is slow, the agent waits a little longer, because thousands of returning agents would
// otherwise each contact every member. A member that fails is retried while others are pending, so that their long
// timeout does not delay its use.
func (l *Link) Connect(ctx context.Context, timeout, slack time.Duration) (best *Session, err error) {
	type result struct {
		addr string
		s    *Session
		err  error
	}
	timeout += slack
	l.reachedNoHost.Store(false)
	var second *Session // a lagging member, used if no other answers
	var enough <-chan time.Time
	addrs, kept := l.Addresses(), l.kept.Swap(nil)
	if kept != nil {
		addrs = append([]string{kept.addr}, slices.DeleteFunc(addrs, func(a string) bool { return a == kept.addr })...)
	}
	results := make(chan result, len(addrs))
	attempts, cancel := context.WithTimeout(ctx, timeout+time.Duration(len(addrs))*Stagger)
	queue, pending := slices.Clone(addrs), 0
	begun := time.Now()
	var launched []*atomic.Bool // for each attempt, whether its host has accepted the connection
	launch := func() {
		addr, reached, conn := queue[0], new(atomic.Bool), kept
		queue, pending, kept = queue[1:], pending+1, nil
		reached.Store(conn != nil)
		launched = append(launched, reached)
		go func() {
			s, err := l.open(attempts, addr, conn, timeout, reached)
			if err != nil {
				if attempts.Err() == nil {
					l.Demote(addr)
				}
				err = fmt.Errorf("member %s: %w", addr, err)
			}
			results <- result{addr, s, err}
		}()
	}
	defer func() { // close the sessions that lost the race
		cancel()
		if second != nil && second != best {
			second.Close()
		}
		for ; pending > 0; pending-- {
			if r := <-results; r.s != nil {
				r.s.Close()
			}
		}
	}()
	launch()
	beside, again := time.NewTicker(Stagger), time.NewTicker(retryAddress)
	defer beside.Stop()
	defer again.Stop()
	last := map[string]error{} // by address
	var failed []string
	for pending > 0 {
		next := false
		select {
		case r := <-results:
			pending--
			if r.err == nil && !r.s.lags.Load() {
				return r.s, nil
			}
			if r.err == nil {
				next = true
				switch {
				case second == nil:
					second, enough = r.s, time.After(waitForCurrent)
				case second.first.Revision < r.s.first.Revision:
					second.Close()
					second = r.s
				default:
					r.s.Close()
				}
				break
			}
			last[r.addr], failed, next = r.err, append(failed, r.addr), true
		case <-beside.C:
			next = !launched[len(launched)-1].Load() || time.Since(begun) >= BusyAfter+slack
			if next && time.Since(begun) < timeout/2 { // the rest is for the next member in any case
				next = !batching.Behind()
			}
		case <-enough:
			return second, nil
		case <-again.C:
			if !batching.Behind() { // otherwise the others may only seem pending, and retries would keep it so
				queue, failed = append(queue, failed...), nil
			}
		}
		if next && len(queue) > 0 && attempts.Err() == nil {
			launch()
			beside.Reset(Stagger)
		}
	}
	if second != nil {
		return second, nil
	}

	l.reachedNoHost.Store(!slices.ContainsFunc(launched, (*atomic.Bool).Load))
	var errs []error
	for _, addr := range addrs {
		if fault.Refused(last[addr]) {
			return nil, last[addr]
		}
		errs = append(errs, last[addr])
	}
	return nil, fmt.Errorf("%w: %w", identity.ErrUnavailable, errors.Join(errs...))
}

// ReachedNoHost reports whether the last Connect failed without a connection to any address.
func (l *Link) ReachedNoHost() bool { return l.reachedNoHost.Load() }

// Reconnect opens the session that is to replace s. While s serves, that can wait, unless hurry is set. It gives up
// when s ends, because a failover must not wait.
func (l *Link) Reconnect(ctx context.Context, s *Session, timeout time.Duration, hurry bool) (*Session, error) {
	if hurry {
		return l.Connect(ctx, timeout, l.Slack())
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.Stream.Context(), cancel)()
	return l.Connect(ctx, timeout, l.BackgroundSlack())
}

// open connects to a member as the agent, unless kept is such a connection, and waits for its state.
func (l *Link) open(ctx context.Context, addr string, kept *Attesting, timeout time.Duration,
	reached *atomic.Bool) (_ *Session, err error) {
	ctx, stop := context.WithTimeout(ctx, timeout)
	defer stop()
	defer func() {
		if err != nil && ctx.Err() != nil {
			err = fmt.Errorf("%w: no answer within %v: %w", identity.ErrUnavailable, timeout, err)
		}
	}()

	begun := time.Now()
	s := &Session{
		Addr: addr, ConnectedAs: l.cfg.Own(), patient: l.Slack() > 0, link: l, done: make(chan struct{}),
		replacement: make(chan *Session),
	}
	if kept != nil {
		s.Conn, s.patient = kept.ClientConn, kept.patient
	} else {
		dial, closeUnused, err := dialAhead(ctx, addr, l.dialFunc(reached))
		if err != nil {
			return nil, err
		}
		defer closeUnused()
		if s.Conn, err = l.newClient(addr, l.tlsAs(s.ConnectedAs), dial, timeout, timeout); err != nil {
			return nil, err
		}
	}

	// The stream outlives the attempt, but not an attempt that fails.
	var sctx context.Context
	sctx, s.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	attempt := context.AfterFunc(ctx, func() { s.cancel(context.Cause(ctx)) })
	if s.first, err = s.hello(sctx); err == nil && !attempt() {
		err = fmt.Errorf("%w: %w", identity.ErrUnavailable, ctx.Err())
	}
	if err != nil {
		attempt()
		s.Close()
		return nil, err
	}
	l.AdmittedAfter(time.Since(begun))
	return s, nil
}

// dialAhead connects to addr, and returns a dialFunc whose first call takes that connection. In an outage most attempts
// end here, and building a gRPC client for each would cost several times as much as the refused connection.
func dialAhead(ctx context.Context, addr string, dial dialFunc) (_ dialFunc, closeUnused func(), _ error) {
	conn, err := dial(ctx, addr)
	if err != nil {
		return nil, nil, errcode.Flatten(err) // Connect says once that the members are unavailable
	}

	var taken atomic.Bool
	closeUnused = func() {
		if !taken.Swap(true) {
			conn.Close()
		}
	}
	return func(ctx context.Context, addr string) (net.Conn, error) {
		if !taken.Swap(true) {
			return conn, nil
		}
		return dial(ctx, addr)
	}, closeUnused, nil
}

// dialAs is like Dial for a connection on which the agent presents own.
func (l *Link) dialAs(addr string, own *trust.AgentSVID, timeout time.Duration,
	reached *atomic.Bool) (*grpc.ClientConn, error) {
	return l.Dial(addr, l.tlsAs(own), timeout, reached)
}

// tlsAs configures a handshake in which the agent presents own. A sidecar presents no certificate.
func (l *Link) tlsAs(own *trust.AgentSVID) *tls.Config {
	var present func() *trust.AgentSVID
	if l.cfg.PodToken == nil {
		present = func() *trust.AgentSVID { return own }
	}
	return trust.ClientTLS(l.cfg.Anchors, present)
}

// Dial returns a new connection. timeout bounds its handshake. reached, unless nil, is set once a host answers at
// the address.
func (l *Link) Dial(addr string, tlsConfig *tls.Config, timeout time.Duration,
	reached *atomic.Bool) (*grpc.ClientConn, error) {
	return l.newClient(addr, tlsConfig, l.dialFunc(reached), timeout, timeout)
}

type dialFunc = func(ctx context.Context, addr string) (net.Conn, error)

func (l *Link) dialFunc(reached *atomic.Bool) dialFunc {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		c, err := l.dialer.Dial(ctx, addr)
		if err == nil && reached != nil {
			reached.Store(true)
		}
		return c, err
	}
}

// newClient returns a connection whose handshake may take up to handshake. timeout is a member's time to answer.
func (l *Link) newClient(addr string, tlsConfig *tls.Config, dial dialFunc,
	timeout, handshake time.Duration) (*grpc.ClientConn, error) {
	conn, err := grpc.NewClient("passthrough:///"+addr,
		grpc.WithTransportCredentials(credentials.NewTLS(tlsConfig)),
		grpc.WithContextDialer(dial),
		grpc.WithDisableServiceConfig(),
		grpc.WithIdleTimeout(0),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponse)),
		l.cfg.Tracer.Calls(api.RequestIDKey),
		grpc.WithReadBufferSize(4<<10),  // TLS buffers whole records already
		grpc.WithWriteBufferSize(4<<10), // a member keeps a buffer of the largest TLS record for each connection
		grpc.WithStaticStreamWindowSize(api.Window), grpc.WithStaticConnWindowSize(api.Window),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: grpcbackoff.DefaultConfig, MinConnectTimeout: handshake}),
		// Without the slack, an overload would disconnect the agents that are back already, and so grow.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 10 * time.Second, Timeout: min(timeout, 2*AttemptTimeout) + l.Slack(),
		}),
	)
	if err != nil {
		return nil, fmt.Errorf("connecting to %s: %w: %v", addr, identity.ErrInvalid, err)
	}
	return conn, nil
}
