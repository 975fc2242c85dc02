package link

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/capability"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// errHung ends a call to a member that does not even answer a probe.
var errHung = fmt.Errorf("%w: the member is not responding (a health probe got no answer)", identity.ErrUnavailable)

// Session is one connection to one member with its Sync stream.
type Session struct {
	Addr        string
	Conn        *grpc.ClientConn
	ConnectedAs *trust.AgentSVID
	Stream      grpc.BidiStreamingClient[nodev1.SyncRequest, nodev1.SyncResponse]
	cancel      context.CancelCauseFunc // ends the stream
	first       *nodev1.SyncResponse    // the state, until it is adopted

	replacement chan *Session // see Replacement
	// current holds the latest change of the member's status that watchMember has not taken.
	current   chan bool
	outOfDate bool // the status in the last message; owned by the stream's receiver

	done chan struct{} // closed when the stream has ended
	why  error         // set before done is closed
	once sync.Once
	wg   sync.WaitGroup // the stream's goroutines

	patient bool        // it was made during an overload, so its keep-alive has a longer timeout
	lags    atomic.Bool // the member knows less than the agent
	calls   int         // owned by Link.mu
	retired bool        // owned by Link.mu

	link *Link
}

// hello opens the Sync stream and returns its first message.
func (s *Session) hello(ctx context.Context) (*nodev1.SyncResponse, error) {
	l := s.link
	hello := capability.OfAgent(&nodev1.Hello{
		Version: l.cfg.Version, Hostname: l.cfg.Hostname, Instance: l.instance,
	})
	hello.Revision, hello.BundleSequence = l.known()
	if l.cfg.RevocationDigests != nil {
		hello.RevocationDigests = l.cfg.RevocationDigests()
	}
	open := nodev1.NewNodeClient(s.Conn).Sync
	if l.cfg.PodToken != nil {
		token, err := l.cfg.PodToken()
		if err != nil {
			return nil, err
		}
		hello.Token, open = token, nodev1.NewNodeClient(s.Conn).Follow
	} else {
		hello.CompromisedKeys = l.cfg.Compromised.Hashes()
		hello.KernelLacks, hello.HasCertificate = l.cfg.KernelLacks, new(l.cfg.HasCertificate)
		if l.cfg.DescribeHistory != nil {
			l.cfg.DescribeHistory(hello)
		}
	}
	var err error
	if s.Stream, err = open(ctx); err != nil {
		return nil, api.FromStatus(err)
	}
	// Recv has the reason of a failure
	_ = s.Stream.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Hello{Hello: hello}})
	m, err := s.Stream.Recv()
	if err != nil {
		return nil, api.FromStatus(err)
	}
	if m.GetState().GetBundles() == nil || m.GetState().GetMembers() == nil {
		return nil, fmt.Errorf("%w: the agent connected, but did not receive the trust bundles or the list of "+
			"members. It reconnects automatically",
			fault.ErrBadResponse)
	}
	if err := capability.CheckMember(m); err != nil {
		return nil, err
	}

	known, _ := l.known()
	s.lags.Store(m.Revision < known && !l.IsNewHistory(m))
	s.current = make(chan bool, 1)
	s.noteCurrent(m)
	return m, nil
}

// Receive returns the stream's next update. It takes the member's status from each message before that is applied.
func (s *Session) Receive() (*nodev1.SyncResponse, error) {
	for {
		m, err := s.Stream.Recv()
		if err != nil {
			return nil, err
		}

		s.noteCurrent(m)
		if m.Message != nil || m.Current == nil {
			return m, nil
		}
	}
}

// TakeFirst returns the full state with which the member opened the stream. Call it once, before start.
func (s *Session) TakeFirst() *nodev1.SyncResponse {
	first := s.first
	s.first = nil
	return first
}

// Start runs the two directions of the stream, and watches whether the member is current. The session ends as soon as
// either function returns.
func (s *Session) Start(receive, send func() error) {
	s.wg.Go(func() { s.end(receive()) })
	s.wg.Go(func() { s.end(send()) })
	s.wg.Go(func() { s.watchMember(s.Stream.Context()) })
}

// Done is closed when the session has ended.
func (s *Session) Done() <-chan struct{} { return s.done }

func (s *Session) ended() bool { return retry.Closed(s.done) }

// Lags reports whether the member is at an older revision than the agent has seen.
func (s *Session) Lags() bool { return s.lags.Load() }

// WorthKeeping reports whether the session is as good as a new one would be.
func (s *Session) WorthKeeping() bool { return !s.patient && !s.Lags() }

// end records the first reason and stops the stream. It does not wait.
func (s *Session) end(err error) {
	s.once.Do(func() {
		if err == nil {
			err = fmt.Errorf("%w: the stream of updates from the member was closed", identity.ErrUnavailable)
		}
		s.why = err
		s.cancel(err)
		close(s.done)
	})
}

// Err waits for the session to end, and returns the reason.
func (s *Session) Err() error { <-s.done; return s.why }

// StopSync ends the stream and waits for its goroutines; calls under way go on.
func (s *Session) StopSync() {
	s.end(fmt.Errorf("%w: the connection was replaced", identity.ErrUnavailable))
	s.wg.Wait()
}

// try runs one call. A concurrent health probe distinguishes a member that hangs from one that is slow, for example
// because it waits for an API server. Any response to the probe will do. slack extends the
// timeouts of both, and extra only that of the call.
func (s *Session) try(ctx context.Context, slack, extra time.Duration, f func(context.Context, *Session) error) error {
	if deadline, ok := ctx.Deadline(); ok {
		slack = min(slack, time.Until(deadline)/slackShare)
	}
	ctx, cancel := context.WithTimeout(ctx, CallTimeout+extra+slack)
	defer cancel()
	ctx, hung := context.WithCancelCause(ctx)
	defer hung(nil)
	defer time.AfterFunc(probeAfter+slack, func() { s.probe(ctx, slack, hung) }).Stop()
	err := f(ctx, s)
	if cause := context.Cause(ctx); err != nil && errors.Is(cause, errHung) {
		return cause
	}
	return err
}

// probe asks the member for its health until ctx ends, and calls hung when it does not answer.
func (s *Session) probe(ctx context.Context, slack time.Duration, hung context.CancelCauseFunc) {
	for ctx.Err() == nil {
		pctx, cancel := context.WithTimeout(ctx, s.link.probeTimeout()+slack)
		_, err := healthv1.NewHealthClient(s.Conn).Check(pctx, &healthv1.HealthCheckRequest{})
		cancel()
		if ctx.Err() == nil && status.Code(err) == codes.DeadlineExceeded && !batching.Behind() {
			hung(errHung)
			return
		}
		retry.Sleep(ctx, probeEvery)
	}
}

// Close closes the connection, which also ends its calls.
func (s *Session) Close() {
	s.cancel(nil)
	s.Conn.Close()
}
