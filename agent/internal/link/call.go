package link

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
)

// Call runs f against a member, and against the next one when that fails in a way that another may not.
// slack is Link.Slack or Link.BackgroundSlack.
func (l *Link) Call(ctx context.Context, slack func() time.Duration, f func(context.Context, *Session) error) error {
	var last error
	for range CallTries {
		s, err := l.Acquire(ctx)
		if err != nil {
			return errors.Join(err, last)
		}
		err = s.try(ctx, slack(), 0, f)
		l.Release(s)
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %w", identity.ErrUnavailable, ctx.Err())
		case errors.Is(err, identity.ErrExhausted):
			return fmt.Errorf("%w: member %s: %w", identity.ErrUnavailable, s.Addr, err)
		case fault.Refused(err):
			// Not an answer about the workload: those come inside a response.
			err = fmt.Errorf("%w: the member denies access to this agent: %v", identity.ErrUnavailable, err)
		case !fault.Transient(err):
			return err
		}
		last = fmt.Errorf("member %s: %w", s.Addr, err)
		l.cfg.Log.Warn("a call to a member failed: trying the next member", "member", s.Addr, "error", err)
		if !l.Leave(ctx, s, err) {
			break
		}
	}
	return fmt.Errorf("%w: %w", identity.ErrUnavailable, last)
}

// StickyCall is a call whose failure does not make the agent leave its member.
type StickyCall struct {
	// Do makes the call. It returns the revision at which the member decided, or 0 if the response names none.
	Do func(context.Context, grpc.ClientConnInterface) (revision uint64, err error)
	// Since is the oldest acceptable revision. It is capped at the newest one seen, which a restore may have lowered.
	Since uint64
	// MinRevision returns a second lower bound, which is not capped. It is called once a member is connected.
	MinRevision func() uint64
	Once        bool          // repeat the call only if the member did not carry it out
	Extra       time.Duration // added to the usual timeout
	InTime      bool          // a refusal with identity.ErrWrongTime may be the fault of the member's clock
}

// blamesClock reports whether a member whose clock is right might accept the call that got err.
func (c *StickyCall) blamesClock(err error) bool {
	return c.InTime && errors.Is(api.FromStatus(err), identity.ErrWrongTime)
}

// repeatsAfter reports whether another member is to be asked after err.
func (c *StickyCall) repeatsAfter(err error) bool {
	code := api.Code(err)
	return code == codes.Unimplemented || c.blamesClock(err) ||
		err != nil && !c.Once && fault.Transient(err) && code != codes.ResourceExhausted
}

// CallSticky makes a call on the session. After a transient failure it tries other members on temporary connections.
// The session ends only if its member hangs, or if another accepts what it has refused for the time.
func (l *Link) CallSticky(ctx context.Context, c StickyCall) error {
	s, err := l.Acquire(ctx)
	if err != nil {
		return err
	}
	defer l.Release(s)
	_, newest := l.Status()
	since := max(min(c.Since, newest), c.MinRevision())
	at := func(ctx context.Context, conn grpc.ClientConnInterface) error {
		revision, err := c.Do(ctx, conn)
		if err != nil || revision == 0 {
			return err
		}
		if conn == s.Conn {
			l.ObserveRevision(s, revision, 0)
		} else {
			l.RecordRevision(revision, 0)
		}
		if revision < since {
			return ErrLags
		}
		return nil
	}
	err = s.try(ctx, l.Slack(), c.Extra, func(ctx context.Context, s *Session) error { return at(ctx, s.Conn) })
	if errors.Is(err, errHung) {
		l.Leave(ctx, s, err)
	}
	tries, ownClock := 1, c.blamesClock(err)
	for _, addr := range l.Addresses() {
		if !c.repeatsAfter(err) || tries == CallTries || ctx.Err() != nil {
			break
		}
		if addr == s.Addr {
			continue
		}
		tries++
		conn, dialErr := l.dialAs(addr, l.cfg.Own(), AttemptTimeout+l.Slack(), nil)
		if dialErr != nil {
			continue
		}
		try, cancel := context.WithTimeout(ctx, CallTimeout+c.Extra)
		// The first failure says more than that of a member which is away, unless that one may have done the work.
		if other := at(try, conn); other == nil || !fault.Transient(other) || c.Once {
			err = other
		}
		cancel()
		conn.Close()
	}
	if err == nil && ownClock {
		l.Fail(s, errMemberClock)
	}
	if err != nil && fault.Transient(err) && api.Code(err) != codes.Unimplemented &&
		api.Code(err) != codes.ResourceExhausted {
		return fault.Unavailable(fmt.Errorf("member %s: %w", s.Addr, api.FromStatus(err)))
	}
	return err
}

// elsewhereFor is how long Share uses other members before it tries the session's again, which may last for hours.
const elsewhereFor = 15 * time.Minute

// Share calls use with each session's connection until ctx ends. If use returns while the session lasts, it gets a
// connection to each other member in turn. While there is no member, away gets the reason.
func (l *Link) Share(ctx context.Context, away func(error), use func(context.Context, grpc.ClientConnInterface)) {
	for ctx.Err() == nil {
		changed := l.changed.Changed()
		s, err := l.Acquire(ctx)
		if err == nil {
			s.lend(ctx, use)
			l.Release(s)
		} else if ctx.Err() == nil {
			away(err)
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

func (s *Session) lend(ctx context.Context, use func(context.Context, grpc.ClientConnInterface)) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-s.done:
			cancel()
		case <-ctx.Done():
		}
	}()
	// The agent stays where it is: a member that fails this stream may serve identities well.
	for ctx.Err() == nil {
		use(ctx, s.Conn)
		s.lendOthers(ctx, use)
	}
}

// lendOthers calls use with a connection to each other member in turn, for at most elsewhereFor.
func (s *Session) lendOthers(ctx context.Context, use func(context.Context, grpc.ClientConnInterface)) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(elsewhereFor, cancel).Stop() // not a deadline: to use, it looks like the end of a session
	l := s.link
	for _, addr := range l.Addresses() {
		if addr == s.Addr || ctx.Err() != nil {
			continue
		}
		if conn, err := l.dialAs(addr, l.cfg.Own(), AttemptTimeout+l.Slack(), nil); err == nil {
			use(ctx, conn)
			conn.Close()
		}
	}
}
