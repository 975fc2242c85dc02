package scopes

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// This file has the forms of the rules in calls.go.

// asks refuses a request of another type too.
func asks[Req any](check func(scope.Set, *Req) error) scope.Rule {
	return scope.Rule{Ask: func(set scope.Set, req any) error {
		r, ok := req.(*Req)
		if !ok {
			return fmt.Errorf("%w: the request has the wrong type for this method. This is a bug in Countersign",
				identity.ErrDenied)
		}
		return check(set, r)
	}}
}

// serves gives a function the whole of a unary call.
func serves[Req, Resp any](f func(set scope.Set, req *Req, next func(*Req) (*Resp, error)) (*Resp, error)) scope.Rule {
	return scope.Rule{Unary: func(ctx context.Context, set scope.Set, req any, next scope.Handler) (any, error) {
		return f(set, req.(*Req), func(req *Req) (*Resp, error) {
			if err := ctx.Err(); err != nil {
				return nil, err
			}
			resp, err := next(ctx, req)
			if err != nil {
				return nil, err
			}
			return resp.(*Resp), nil
		})
	}}
}

// answers lets a function edit or refuse the answer.
func answers[Resp any](edit func(scope.Set, *Resp) error) scope.Rule {
	return scope.Rule{Unary: func(ctx context.Context, set scope.Set, req any, next scope.Handler) (any, error) {
		resp, err := next(ctx, req)
		if err == nil {
			err = edit(set, resp.(*Resp))
		}
		return resp, err
	}}
}

// only keeps the items that pass.
func only[T any](items *[]T, keep func(T) bool) {
	*items = slices.DeleteFunc(*items, func(item T) bool { return !keep(item) })
}

// outside refuses a read.
func outside(set scope.Set, format string, args ...any) error {
	return fmt.Errorf("%w: your role is limited to %s, and %s is outside your scope", identity.RefusedNoRole, set,
		fmt.Sprintf(format, args...))
}

// pages describes a list whose page token is the key of the last item.
type pages[Req, Resp, Item any] struct {
	token func(*Req) *string
	page  func(*Resp) (items *[]Item, next *string)
	key   func(Item) string
	sees  func(scope.Set, Item) bool
	// prefixes is optional. It returns texts with which the keys of all visible items begin, to skip the others.
	prefixes func(*identity.Scope) []string
}

// rule reads on until a page has something visible, because the token of another would name a hidden item.
func (p pages[Req, Resp, Item]) rule() scope.Rule {
	return serves(func(set scope.Set, req *Req, next func(*Req) (*Resp, error)) (*Resp, error) {
		for token := p.token(req); ; {
			after, more := p.seek(set, *token)
			*token = after
			resp, err := next(req)
			if err != nil {
				return nil, err
			}
			items, following := p.page(resp)
			only(items, func(item Item) bool { return p.sees(set, item) })
			if *following == "" || !more {
				*following = ""
				return resp, nil
			}
			if n := len(*items); n > 0 {
				*following = p.key((*items)[n-1])
				return resp, nil
			}
			*token = *following
		}
	})
}

// seek moves a token forward to where visible items can be. more is false if it has passed them all.
func (p pages[Req, Resp, Item]) seek(set scope.Set, token string) (after string, more bool) {
	if p.prefixes == nil {
		return token, true
	}
	var candidates []string
	for _, s := range set {
		for _, prefix := range p.prefixes(s) {
			if token < prefix || strings.HasPrefix(token, prefix) {
				candidates = append(candidates, max(token, prefix[:len(prefix)-1]))
			}
		}
	}
	if len(candidates) == 0 {
		return token, false
	}
	return slices.Min(candidates), true
}

// sends filters the messages of a stream. keep may edit a message, and returns false to drop it.
func sends[Resp any](keep func(scope.Set, *Resp) bool) scope.Rule {
	return scope.Rule{Stream: func(s scope.Stream, current func() scope.Set, next func(scope.Stream) error) error {
		return next(stream{s.RecvMsg, func(m any) error {
			if !keep(current(), m.(*Resp)) {
				return nil
			}
			return s.SendMsg(m)
		}})
	}}
}

// stream is a scope.Stream made of functions.
type stream struct{ recv, send func(any) error }

func (s stream) RecvMsg(m any) error { return s.recv(m) }
func (s stream) SendMsg(m any) error { return s.send(m) }

// replay returns a stream on which a handler receives the request.
func replay(req proto.Message, send func(any) error) stream {
	return stream{func(m any) error { proto.Merge(m.(proto.Message), req); return nil }, send}
}
