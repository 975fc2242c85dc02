package rpc

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/authn/scope"
)

// MetadataStale, set to "true" in a call's metadata, asks for this member's own state without the leader's
// confirmation. The answer may be out of date.
const MetadataStale = api.StaleKey

// statusWait is how long a confirmIfPossible call waits for a leader.
const statusWait = time.Second

// Call is what the interceptors established about one call.
type Call struct {
	Caller
	Agent *identity.Agent // the agent's record; nil for other callers, and where the row says asStranger
}

type callKey struct{}

// WithCall returns the context in which a handler serves the call. Outside this package only tests need it.
func WithCall(ctx context.Context, c Call) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

// CallOf returns the current call, or the zero Call outside a handler.
func CallOf(ctx context.Context) Call {
	c, _ := ctx.Value(callKey{}).(Call)
	return c
}

func (s *Server) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	method := info.FullMethod
	who, start := callerOf(ctx), time.Now()
	ctx, a := s.beginAudit(ctx, who, method)
	_ = grpc.SetTrailer(ctx, metadata.Pairs(api.RequestIDKey, a.request)) // the call works without it
	who.request = a.request
	ctx, span := s.beginSpan(ctx, a, who, method)
	var resp any
	step := trace.Step(ctx, "member.admit")
	c, set, err := s.admitCall(ctx, a, who, method, req)
	step.End(err)
	if err == nil {
		resp, err = s.serveUnary(WithCall(ctx, c), set, method, req, next)
	}
	if auditErr := s.recordOutcome(ctx, a, resp, err); err == nil {
		err = auditErr
	}
	s.timeCall(a, who, method, start, req, resp, err)
	EndSpan(span, err)
	if err != nil {
		return nil, s.Report(who, method, err)
	}
	return resp, nil
}

// stream stays on the stack of every open stream, and a member has one for each agent. So the steps before and after
// the handler, which need many copies of the Caller, are functions of their own.
func (s *Server) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	o, err := s.beginStream(ss, info.FullMethod)
	if err == nil {
		row := &o.record.row
		err = s.whileAdmitted(o.ctx, row, &o.who, info.FullMethod, o.set != nil, func(ctx context.Context) error {
			return s.serveStream(&callStream{ss, ctx}, o.set, row, info.FullMethod,
				func(ss grpc.ServerStream) error { return next(srv, ss) })
		})
	}
	return s.endStream(o, err)
}

// openStream is what the interceptor keeps while a stream runs.
type openStream struct {
	ctx    context.Context
	who    Caller
	record *callRecord
	set    scope.Set // see admit
	start  time.Time
}

// beginStream admits a stream. Its first result is for endStream, even after an error.
func (s *Server) beginStream(ss grpc.ServerStream, method string) (*openStream, error) {
	who, start := callerOf(ss.Context()), time.Now()
	ctx, a := s.beginAudit(ss.Context(), who, method)
	ss.SetTrailer(metadata.Pairs(api.RequestIDKey, a.request))
	who.request = a.request

	c, set, err := s.admitCall(ctx, a, who, method, nil)
	if err == nil && (a.row.Mode == AuditRead || a.row.Mode == AuditBestEffort) {
		err = s.recordOutcome(ctx, a, nil, nil) // a read is recorded before the first message leaves
	}
	return &openStream{ctx: WithCall(ctx, c), who: who, record: a, set: set, start: start}, err
}

// endStream records how a stream ended, and returns the error for its caller.
func (s *Server) endStream(o *openStream, err error) error {
	a := o.record
	//nolint:errorlint // An error that only wraps a reported one has not been recorded.
	if _, done := err.(reported); !done && (err != nil || a.row.Mode == AuditChange) {
		err = errors.Join(err, s.recordOutcome(o.ctx, a, nil, err))
	}

	s.timeCall(a, o.who, a.method, o.start, nil, nil, err)
	if err != nil {
		return s.Report(o.who, a.method, err)
	}
	return nil
}

// callStream carries the call in its context.
type callStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (c *callStream) Context() context.Context { return c.ctx }

// admitCall takes the steps that precede every handler. req is nil for a stream. set is that of admit.
func (s *Server) admitCall(ctx context.Context, a *callRecord, who Caller, method string,
	req any) (c Call, set scope.Set, err error) {
	c, err = s.authorize(ctx, &a.row, who, method)
	if err == nil && a.row.Mode == AuditChange && !a.row.AnyLevel {
		err = s.cfg.AdmitChange(ctx)
	}
	if err == nil {
		err = s.confirmState(ctx, a.row.Leader)
	}
	if err == nil && who.Kind == Remote {
		set, err = s.checkMessage(ctx, a, who, method, req)
	}
	if err != nil {
		s.nameObjects(a, req)
		if r, ok := req.(interface{ GetDryRun() bool }); ok && r.GetDryRun() {
			a.details = audit.Details{{Key: "dry_run", Value: "true"}} // or it would read as a real attempt
		}
		return Call{}, nil, err
	}
	return c, set, s.recordAttempt(ctx, a, req)
}

// authorize checks the caller's kind against the row, then its limits, and then its credential.
func (s *Server) authorize(ctx context.Context, row *Row, who Caller, method string) (Call, error) {
	switch {
	case who.Kind&row.By != 0:
	case who.Kind == Guest && row.By&Agent != 0:
		return Call{}, fmt.Errorf("%w: %s needs the SVID of an agent", identity.ErrUnauthenticated, method)
	default:
		return Call{}, fmt.Errorf("%w: %s cannot be called by %s%s",
			identity.RefusedWrongCaller, method, who.Kind, idSuffix(who))
	}
	var err error
	switch {
	case who.Kind == Remote:
		err = s.limits.admin(ctx, who, s.cfg.Policy.RoleOf(who) != "")
	case who.Kind == Local, who.Kind == Agent && row.Limit == byCaller, row.Limit == forClients:
	default:
		err = s.limits.allow(who.Addr)
	}
	if err != nil {
		return Call{}, err
	}
	v, _, err := s.admit(ctx, who, row.doorFor(who.Kind), method, row.Role)
	return Call{Caller: who, Agent: v.Agent}, err
}

func idSuffix(c Caller) string {
	if c.ID.IsZero() {
		return ""
	}
	return " (" + c.ID.String() + ")"
}

// confirmState waits until this member has every write that any member acknowledged before the call.
func (s *Server) confirmState(ctx context.Context, when confirmation) error {
	switch when {
	case confirmUnlessStale:
		if wantsStale(ctx) {
			return nil
		}
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return fmt.Errorf("cannot confirm with the leader that this member is up to date (use --stale to read "+
				"its data anyway): %w", err)
		}
	case confirmAlways:
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return fmt.Errorf("cannot confirm with the leader that this member is up to date: %w", err)
		}
	case confirmIfPossible:
		ctx, cancel := context.WithTimeout(ctx, statusWait)
		defer cancel()
		_ = s.cfg.ReadBarrier(ctx)
	}
	return nil
}

// checkMessage checks a remote admin's role a second time. The message may need a higher role than its method, and a
// change needs the role in the cluster's current state, which this member may not have yet.
func (s *Server) checkMessage(ctx context.Context, a *callRecord, who Caller, method string,
	req any) (scope.Set, error) {
	if m := a.row.Mode; m == AuditChange || m == AuditByHandler {
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return nil, fmt.Errorf("cannot confirm the caller's admin role with the leader: %w", err)
		}
	}
	set, byMessage, err := s.checkRole(ctx, who, &a.row, method, req)
	if byMessage {
		a.describe(req)
	}
	return set, err
}

// checkRole requires the method's role, and the one that the message needs. byMessage says that the refusal names what
// in the message needs it. set is that of admit.
func (s *Server) checkRole(ctx context.Context, who Caller, row *Row, method string,
	req any) (set scope.Set, byMessage bool, err error) {
	more, why := s.cfg.Policy.RoleFor(method, req)
	v, err := s.cfg.Policy.Admit(ctx, who, row.doorFor(Remote))
	if err != nil {
		return nil, false, err
	}
	if set, _ = s.limitOf(v, who, method, row.Role); set != nil && s.cfg.Scoped[method].Ask != nil {
		if err := s.cfg.Scoped[method].Ask(set, req); err != nil {
			return nil, true, err
		}
	}
	if set, err = s.limitOf(v, who, method, row.Role.Higher(more)); err == nil || why == "" {
		return set, false, err
	}
	if v.Role == "" { // the reason may name another team's record
		why = "the change affects an admin, an authority, JWT claims or a guarded policy"
	}
	return nil, true, fmt.Errorf("%w (%s)", err, why)
}

// wantsStale reports whether the caller set MetadataStale.
func wantsStale(ctx context.Context) bool {
	md, ok := metadata.FromIncomingContext(ctx)
	if !ok {
		return false
	}
	v := md.Get(MetadataStale)
	return len(v) == 1 && v[0] == "true"
}
