package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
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

// RenewingConn is the connection of a long-running process. It reconnects with a new SVID before the old one expires,
// and moves to another member if one is unavailable. It never repeats a call: the caller retries.
type RenewingConn struct {
	// Timeout limits each call. Zero means no limit.
	Timeout time.Duration

	target    Target
	log       *slog.Logger
	now       func() time.Time
	mu        sync.Mutex
	cur       *countedLink // nil while not connected
	first     int          // index of the member to try first
	connected bool         // whether a connection has ever succeeded
	// KeepStatus makes Invoke return the member's status, and not the sentinel error that it stands for.
	KeepStatus bool
}

// countedLink is one underlying connection. Calls in flight finish on it after it has been replaced.
type countedLink struct {
	*Link
	made    time.Time
	renew   time.Time // zero: never
	calls   int       // in flight
	used    bool
	retired bool // closes when its last call ends
}

// NewRenewingConn returns a connection that dials at its first call.
func NewRenewingConn(t Target, timeout time.Duration, log *slog.Logger) *RenewingConn {
	return &RenewingConn{target: t.settled(), Timeout: timeout, log: log, now: time.Now}
}

// Invoke implements grpc.ClientConnInterface, with the command's timeout for each call. It logs the ID of a failed
// request and leaves it out of the error, because callers compare successive errors.
func (l *RenewingConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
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
	late := false
	raw := c.Conn.Invoke(ctx, method, args, reply, append(opts, grpc.Trailer(&trailer))...)
	if err = raw; err != nil {
		late = status.Code(err) == codes.DeadlineExceeded // the member may report the deadline just before ctx expires
		err = c.translateError(err)
		l.log.Debug("a request to a member failed", "member", c.where, "method", method,
			"request_id", strings.Join(trailer.Get(api.RequestIDKey), " "), "error", err)
	}
	// A member that does not accept the SVID may have a wrong clock.
	another := errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrUnauthenticated) || late ||
		ctx.Err() != nil
	// A denied caller may have become an admin after its SVID was issued, and then needs a new SVID.
	old := errors.Is(err, identity.ErrDenied) && l.now().Sub(c.made) >= renewDeniedAfter
	l.releaseLink(c, another || old, another)
	if l.KeepStatus {
		return raw
	}
	return err
}

// NewStream implements grpc.ClientConnInterface. A stream stays on its connection, and has no timeout.
func (l *RenewingConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string,
	opts ...grpc.CallOption) (grpc.ClientStream, error) {
	c, err := l.acquireLink(ctx)
	if err != nil {
		return nil, err
	}
	var once sync.Once // a stream that fails to open may or may not report its end
	release := func(err error) {
		another := status.Code(err) == codes.Unavailable || status.Code(err) == codes.Unauthenticated
		once.Do(func() { l.releaseLink(c, another, another) })
	}
	// gRPC reports the end while it holds the stream's lock, and releasing may close the connection.
	s, err := c.Conn.NewStream(ctx, desc, method, append(opts, grpc.OnFinish(func(err error) { go release(err) }))...)
	if err != nil {
		release(err)
	}
	return s, err
}

// Close closes the connection once its calls have ended.
func (l *RenewingConn) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.retireLink()
}

// acquireLink returns the connection for a call, and reconnects if necessary.
func (l *RenewingConn) acquireLink(ctx context.Context) (*countedLink, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c, now := l.cur, l.now()
	alive := c != nil && c.alive()
	if alive && (c.renew.IsZero() || now.Before(c.renew)) {
		c.calls, c.used = c.calls+1, true
		return c, nil
	}
	next, err := l.openLink(ctx)
	switch {
	case err == nil:
		_ = l.retireLink() // an error in closing the old connection does not affect this call
		l.cur, l.connected = next, true
	case alive && now.Before(c.expires):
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

// openLink connects to the first member that answers, starting with the one that answered last.
func (l *RenewingConn) openLink(ctx context.Context) (*countedLink, error) {
	servers := l.target.Remote()
	if len(servers) == 0 {
		c, err := l.target.Dial(ctx)
		return &countedLink{Link: c, made: l.now()}, err
	}
	from := l.first % len(servers)
	c, err := l.target.reach(ctx, slices.Concat(servers[from:], servers[:from]))
	if err != nil {
		return nil, err
	}
	l.first = slices.Index(servers, c.where)
	now := l.now()
	return &countedLink{Link: c, made: now, renew: now.Add(c.expires.Sub(now) / 2)}, nil
}

// releaseLink ends a call. It retires a failed connection, and if another is set, the next attempt starts with the next
// member.
func (l *RenewingConn) releaseLink(c *countedLink, failed, another bool) {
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

func (l *RenewingConn) retireLink() error {
	c := l.cur
	if l.cur = nil; c == nil {
		return nil
	}
	if c.retired = true; c.calls == 0 {
		return c.Close()
	}
	return nil
}
