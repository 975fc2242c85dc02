package rpc

import (
	"context"
	"fmt"
	"path"

	"google.golang.org/grpc"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
)

// This file serves the admins who have a method's role only in some scopes. It applies Config.Scoped.

// limitOf returns the scopes to which a call that needs the role is limited. It returns nil without an error only if
// the admin has that role in the whole trust domain.
func (s *Server) limitOf(v authn.Verdict, who Caller, method string, need identity.AdminRole) (scope.Set, error) {
	if v.Role.Includes(need) {
		return nil, nil
	}
	set := v.ScopesFor(need)
	if _, ok := s.cfg.Scoped[method]; ok && len(set) > 0 {
		return set, nil
	}
	if len(set) > 0 {
		return nil, fmt.Errorf("%w: %w (the API call is %s, and %s has the role %s)",
			identity.RefusedNoRole, errcode.ErrClusterWideCall, path.Base(method), who.ID, v.Roles())
	}
	return nil, &authn.RoleError{Call: path.Base(method), Need: need, Caller: who.ID.String(), Has: v.Roles()}
}

// ScopesOfPart refuses a part of the current call, unless the caller could make it as a call of its own. It returns the
// scopes within which the change must lie, which the caller must check. They are nil if the admin has the role in the
// whole trust domain.
func (s *Server) ScopesOfPart(ctx context.Context, method string, req any) (scope.Set, error) {
	who, row := CallOf(ctx).Caller, RowOf(method)
	if who.Kind&row.By&(Local|Remote) == 0 {
		return nil, fmt.Errorf("%w: %s cannot be called by %s%s",
			identity.RefusedWrongCaller, method, who.Kind, idSuffix(who))
	}
	if who.Kind == Local {
		return nil, nil
	}
	set, _, err := s.checkRole(ctx, who, &row, method, req)
	return set, err
}

// serveUnary runs a handler, under its method's rule if the call is limited.
func (s *Server) serveUnary(ctx context.Context, set scope.Set, method string, req any,
	next grpc.UnaryHandler) (any, error) {
	if set == nil {
		return next(ctx, req)
	}
	ctx = scope.With(ctx, set)
	if unary := s.cfg.Scoped[method].Unary; unary != nil {
		return unary(ctx, set, req, next)
	}
	return next(ctx, req)
}

// serveStream is serveUnary for a stream. A stream lasts, so its rule asks for the scopes again at each message.
func (s *Server) serveStream(ss *callStream, set scope.Set, row *Row, method string,
	next func(grpc.ServerStream) error) error {
	if row.By == Member {
		return next(memberStream{ss, s})
	}
	if set == nil {
		return next(ss)
	}
	ss.ctx = scope.With(ss.ctx, set)
	stream := s.cfg.Scoped[method].Stream
	if stream == nil {
		return next(ss)
	}
	current := func() scope.Set {
		v, _ := s.cfg.Policy.Admit(ss.ctx, CallOf(ss.ctx).Caller, row.doorFor(Remote))
		return v.ScopesFor(row.Role)
	}
	return stream(ss, current, func(limited scope.Stream) error { return next(limitedStream{ss, limited}) })
}

// limitedStream passes a stream's messages through a rule.
type limitedStream struct {
	grpc.ServerStream
	messages scope.Stream
}

func (l limitedStream) RecvMsg(m any) error { return l.messages.RecvMsg(m) }
func (l limitedStream) SendMsg(m any) error { return l.messages.SendMsg(m) }
