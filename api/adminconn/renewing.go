package adminconn

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
)

const (
	// renewRetry is how long the old connection stays in use after its renewal failed. The agent may be down briefly.
	renewRetry = 2 * time.Second
	// renewDeniedAfter is the age from which a denied call makes the connection start over with a new SVID.
	renewDeniedAfter = 10 * time.Second
)

// Link is a connection to one member.
type Link struct {
	Conn    *grpc.ClientConn
	Member  string    // its address
	Expires time.Time // of the SVID; zero for the admin socket
	Close   func() error
	// Explain, if set, words the status of a failed call. Invoke returns its result instead of the status.
	Explain func(error) error
}

// Renewing is the connection of a long-running process. It dials at its first call, reconnects with a new SVID before
// the old one expires, and moves to another member if one is unavailable. It never repeats a call: the caller retries.
type Renewing struct {
	// Members returns the addresses. It returns none for the admin socket.
	Members func() []string
	// Connect gets current credentials, and connects to one of the members, preferably the first.
	Connect func(ctx context.Context, members []string) (Link, error)
	Log     *slog.Logger
	Now     func() time.Time
	// Timeout limits each call. Zero means no limit.
	Timeout time.Duration
	// KeepStatus makes Invoke return the member's status, even if the Link can explain it.
	KeepStatus bool

	mu        sync.Mutex
	cur       *countedLink  // nil while not connected
	dialing   chan struct{} // nil unless a call is connecting; closed when it has finished
	first     int           // index of the member to try first
	connected bool          // whether a connection has ever succeeded
	outdated  bool          // Renew was called since the last attempt to connect began
}

// countedLink is one underlying connection. Calls in flight finish on it after it has been replaced.
type countedLink struct {
	Link
	made    time.Time
	renew   time.Time // zero: never
	calls   int       // in flight
	used    bool
	retired bool        // closes when its last call ends
	failed  atomic.Bool // a stream has ended with an error that calls for another member
}

// Invoke implements grpc.ClientConnInterface, with the timeout for each call. It logs the ID of a failed request and
// leaves it out of the error, because callers compare successive errors.
func (l *Renewing) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if l.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, l.Timeout)
		defer cancel()
	}
	c, err := l.acquireLink(ctx)
	if err != nil {
		return err
	}

	var trailer metadata.MD
	raw := c.Conn.Invoke(ctx, method, args, reply, append(opts, grpc.Trailer(&trailer))...)
	if err = raw; err != nil {
		if c.Explain != nil {
			err = c.Explain(raw)
		}
		l.Log.Debug("a request to a member failed", "member", c.Member, "method", method,
			"request_id", strings.Join(trailer.Get(api.RequestIDKey), " "), "error", err)
	}

	// A member that does not accept the SVID may have a wrong clock. A member may also report the deadline just before
	// ctx expires. A call that its caller cancels says nothing about the member, so the connection stays.
	code := status.Code(raw)
	another := code == codes.Unavailable || code == codes.Unauthenticated || code == codes.DeadlineExceeded ||
		errors.Is(ctx.Err(), context.DeadlineExceeded)
	// A denied caller may have become an admin after its SVID was issued, and then needs a new SVID.
	old := code == codes.PermissionDenied && l.Now().Sub(c.made) >= renewDeniedAfter
	l.releaseLink(c, another || old, another)
	if l.KeepStatus {
		return raw
	}
	return err
}

// NewStream implements grpc.ClientConnInterface. A stream stays on its connection, and has no timeout.
func (l *Renewing) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string,
	opts ...grpc.CallOption) (grpc.ClientStream, error) {
	c, err := l.acquireLink(ctx)
	if err != nil {
		return nil, err
	}
	var once sync.Once // a stream that fails to open may or may not report its end
	release := func(err error) {
		// gRPC reports the end while it holds the stream's lock, and releasing may close the connection, so that needs
		// a goroutine. The caller may reopen the stream before the goroutine runs, so the failure is noted at once.
		another := status.Code(err) == codes.Unavailable || status.Code(err) == codes.Unauthenticated
		if another {
			c.failed.Store(true)
		}
		once.Do(func() { go l.releaseLink(c, another, another) })
	}
	s, err := c.Conn.NewStream(ctx, desc, method, append(opts, grpc.OnFinish(release))...)
	if err != nil {
		release(err)
	}
	return s, err
}

// Renew makes the next call connect again. It is for a caller that hears of a new SVID or bundle.
func (l *Renewing) Renew() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.outdated = true
}

// Close closes the connection once its calls have ended. A later call connects again.
func (l *Renewing) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	_ = l.awaitDial(context.Background()) // it fails only if the context ends
	return l.retireLink()
}

// awaitDial waits until no call is connecting, and releases l.mu meanwhile. Connecting can take many seconds, so a call
// with a shorter deadline must be able to give up, and one that has its answer must be able to return.
func (l *Renewing) awaitDial(ctx context.Context) error {
	for l.dialing != nil && ctx.Err() == nil {
		done := l.dialing
		l.mu.Unlock()
		select {
		case <-done:
		case <-ctx.Done():
		}
		l.mu.Lock()
	}
	if l.dialing != nil {
		return fmt.Errorf("%w: still connecting to a member: %w", identity.ErrUnavailable, ctx.Err())
	}
	return nil
}

// acquireLink returns the connection for a call, and reconnects if necessary.
func (l *Renewing) acquireLink(ctx context.Context) (*countedLink, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.awaitDial(ctx); err != nil {
		return nil, err
	}

	if l.cur != nil && l.cur.failed.Load() {
		_ = l.retireLink()
		l.first++
	}

	c := l.cur
	if c != nil && c.alive() && !l.outdated && (c.renew.IsZero() || l.Now().Before(c.renew)) {
		c.calls, c.used = c.calls+1, true
		return c, nil
	}

	next, err := l.openLink(ctx)
	c, now := l.cur, l.Now() // another call may have retired it meanwhile
	switch {
	case err == nil:
		_ = l.retireLink() // an error in closing the old connection does not affect this call
		l.cur, l.connected = next, true
	case c != nil && c.alive() && now.Before(c.Expires):
		c.renew = now.Add(renewRetry)
		next = c
	case !l.connected, errors.Is(err, identity.ErrUnavailable), errors.Is(err, identity.ErrDenied),
		errors.Is(err, identity.ErrUnauthenticated):
		return nil, err
	default: // connecting worked before, so the fault is temporary, such as half-written SVID files
		return nil, fmt.Errorf("%w: cannot reconnect: %v", identity.ErrUnavailable, err)
	}
	next.calls, next.used = next.calls+1, true
	return next, nil
}

// alive reports whether the connection is usable. A new connection is idle until its first call has started.
func (c *countedLink) alive() bool {
	switch c.Conn.GetState() {
	case connectivity.TransientFailure, connectivity.Shutdown:
		return false
	case connectivity.Idle:
		return !c.used || c.calls > 0
	}
	return true
}

// openLink connects to the first member that answers, starting with the one that answered last. It releases l.mu
// meanwhile.
func (l *Renewing) openLink(ctx context.Context) (*countedLink, error) {
	members := l.Members()
	from := l.first % max(len(members), 1)
	l.dialing, l.outdated = make(chan struct{}), false
	l.mu.Unlock()
	link, err := l.Connect(ctx, slices.Concat(members[from:], members[:from]))
	l.mu.Lock()
	close(l.dialing)
	l.dialing = nil
	if err != nil {
		return nil, err
	}

	c := &countedLink{Link: link, made: l.Now()}
	if len(members) > 0 {
		l.first = max(slices.Index(l.Members(), link.Member), 0) // Connect may have learned of that member
		c.renew = c.made.Add(link.Expires.Sub(c.made) / 2)
	}
	return c, nil
}

// releaseLink ends a call. It retires a failed connection, and if another is set, the next attempt starts with the next
// member.
func (l *Renewing) releaseLink(c *countedLink, failed, another bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c.calls--
	if failed && l.cur == c {
		_ = l.retireLink()
		if another {
			l.first++
		}
	}
	if c.retired && c.calls == 0 {
		_ = c.Close()
	}
}

func (l *Renewing) retireLink() error {
	c := l.cur
	if c == nil {
		return nil
	}

	l.cur, c.retired = nil, true
	if c.calls == 0 {
		return c.Close()
	}
	return nil
}
