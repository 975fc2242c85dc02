package write

import (
	"context"
	"errors"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/state/txn"
	"countersign.io/countersign/server/internal/effects"
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
)

func TestNoCallerMeansNo(t *testing.T) {
	m := servertest.NewMember(t)
	path := New(m.State, Config{
		RPC: func() *rpc.Server { return m.RPC }, Planner: func() *effects.Planner { return nil },
	})
	nobody := t.Context()
	by := func(kind rpc.Kind) context.Context {
		return rpc.WithCall(nobody, rpc.Call{Caller: rpc.Caller{Kind: kind}})
	}
	for name, c := range map[string]struct {
		path *Path
		ctx  context.Context
		want error
	}{
		"no caller":                        {path, nobody, errNoCaller},
		"no caller, in a trial":            {path, txn.Trial(nobody), errNoCaller},
		"no caller, at a released service": {OrUnchecked(path), nobody, errNoCaller},
		"no path":                          {nil, by(rpc.Local), errNoPath},
		"the socket":                       {path, by(rpc.Local), nil},
		"the member":                       {path, authn.AsMember(nobody), nil},
		"the member, in an agent's call":   {path, authn.AsMember(by(rpc.Agent)), identity.RefusedWrongCaller},
		"an outside program's service":     {OrUnchecked(nil), nobody, nil},
		"a trial there":                    {OrUnchecked(nil), txn.Trial(nobody), txn.ErrTried},
		"an outside program's server":      {TrustingOwner(path), nobody, nil},
		"an agent there":                   {TrustingOwner(path), by(rpc.Agent), identity.RefusedWrongCaller},
	} {
		type rule = identity.Intention
		kind, wrote := Kind[rule]{Call: func(_, _ *rule) (string, any) { return "", nil }}, false
		kind.Plan = func(context.Context, *effects.Report, *rule, *rule) (Write[rule], error) {
			return func(context.Context) (rule, error) {
				wrote = true
				return rule{}, nil
			}, nil
		}
		_, _, err := Commit(c.ctx, c.path, &kind, nil, &rule{})
		if !errors.Is(err, c.want) || wrote != (c.want == nil) {
			t.Errorf("%s: Commit = %v, and wrote: %t; want %v", name, err, wrote, c.want)
		}
	}
}
