package write

import (
	"context"
	"errors"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/txn"
)

func TestNoCallerMeansNo(t *testing.T) {
	m := servertest.NewMember(t)
	planner := effects.New(effects.Config{Self: m.Self, State: m.State, Leases: m.State.Leases})
	path := New(m.State, Config{
		RPC: func() *rpc.Server { return m.RPC }, Planner: func() *effects.Planner { return planner },
	})
	nobody := t.Context()
	by := func(kind rpc.Kind) context.Context {
		return rpc.WithCall(nobody, rpc.Call{Caller: rpc.Caller{Kind: kind}})
	}
	for name, c := range map[string]struct {
		ctx  context.Context
		want error
	}{
		"no caller":                      {nobody, errNoCaller},
		"no caller, in a trial":          {txn.Trial(nobody), errNoCaller},
		"the socket":                     {by(rpc.Local), nil},
		"the member":                     {authn.AsMember(nobody), nil},
		"the member, in an agent's call": {authn.AsMember(by(rpc.Agent)), identity.RefusedWrongCaller},
	} {
		type rule = identity.Intention
		kind, wrote := Kind[rule]{Call: func(_, _ *rule) (string, any) { return "", nil }}, false
		kind.Plan = func(context.Context, *effects.Report, *rule, *rule) (Write[rule], error) {
			return func(context.Context) (rule, error) {
				wrote = true
				return rule{}, nil
			}, nil
		}
		_, _, err := Commit(c.ctx, path, &kind, nil, &rule{})
		if !errors.Is(err, c.want) || wrote != (c.want == nil) {
			t.Errorf("%s: Commit = %v, and wrote: %t; want %v", name, err, wrote, c.want)
		}
	}
}
