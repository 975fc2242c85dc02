package rpc

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
)

// evenIfTainted is for the calls that end a tainted authority, which may be that of the admin's own SVID. Their
// handlers demand authn.AdminChange for whatever else they can do.
func evenIfTainted() map[Kind]authn.Door { return map[Kind]authn.Door{Remote: authn.AdminRead} }

// doorFor returns the door at which a caller of the method shows its credential. A kind that has none here gets the
// zero Door, which admits nobody.
func (r *Row) doorFor(kind Kind) authn.Door {
	if door, ok := r.doors[kind]; ok {
		return door
	}
	switch {
	case kind == Local, kind == Guest, r.Limit == asStranger:
		return authn.Open
	case kind == Agent:
		return authn.Agent
	case kind == Member:
		return authn.Member
	case kind == Remote && r.Role == identity.AdminReader:
		return authn.AdminRead
	case kind == Remote:
		return authn.AdminChange
	}
	return 0
}

// Admit judges the current call's credential again, for a handler that needs the verdict or a stricter door.
func (s *Server) Admit(ctx context.Context, door authn.Door) (authn.Verdict, error) {
	return s.cfg.Policy.Admit(ctx, CallOf(ctx).Caller, door)
}

// admit requires that the caller's credential counts at the door, and that a remote admin has the role. It also returns
// the scopes to which the call is limited; nil: it is not.
func (s *Server) admit(ctx context.Context, who Caller, door authn.Door, method string,
	need identity.AdminRole) (v authn.Verdict, set scope.Set, err error) {
	if v, err = s.cfg.Policy.Admit(ctx, who, door); err == nil && who.Kind == Remote {
		set, err = s.limitOf(v, who, method, need)
	}
	return v, set, err
}

// recheckInterval is how often an open stream checks that its caller is still admitted.
const recheckInterval = time.Second

// whileAdmitted runs a stream, and ends it when its caller's credential no longer counts. There are too many agents
// for that, so their handlers ask again when the state changes.
func (s *Server) whileAdmitted(ctx context.Context, row *Row, who *Caller, method string, limited bool,
	run func(context.Context) error) error {
	door := row.doorFor(who.Kind)
	switch door {
	case authn.Open, authn.Agent:
		return run(ctx)
	case authn.Member:
		door = authn.MemberAlone
	}
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	go func() {
		tick := time.NewTicker(recheckInterval)
		defer tick.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
			}
			_, set, err := s.admit(ctx, *who, door, method, row.Role)
			if err == nil && limited != (set != nil) {
				err = fmt.Errorf("%w: the roles of %s changed during the request. Try again",
					identity.RefusedNoRole, who.ID)
			}
			if err != nil {
				end(err)
				return
			}
		}
	}()
	err := run(ctx)
	// A Send that waits for the client's window ends with the connection, at the latest by its keepalive.
	if cause := context.Cause(ctx); err != nil && cause != nil && !errors.Is(cause, ctx.Err()) {
		return cause
	}
	return err
}

// memberStream is a stream that another member has opened. A stream is admitted before its request arrives, and the
// caller decides when that is. So the list of members is checked again then, or a member could open a stream, wait
// until it is removed, and still get an answer. The handlers of members' calls therefore need no check of their own.
type memberStream struct {
	grpc.ServerStream
	server *Server
}

func (m memberStream) RecvMsg(req any) error {
	if err := m.ServerStream.RecvMsg(req); err != nil {
		return err
	}
	_, err := m.server.Admit(m.Context(), authn.MemberAlone)
	return err
}
