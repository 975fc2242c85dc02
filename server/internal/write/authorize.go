package write

import (
	"cmp"
	"context"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/precondition"
	"countersign.io/countersign/server/internal/view"
	"countersign.io/countersign/server/rpc"
)

// scopeTable names the scopes in a precondition.
const scopeTable = "scopes"

// Either of these is a fault in the program.
var (
	errNoCaller = fmt.Errorf("%w: the change names no caller", identity.ErrDenied)
	errNoPath   = fmt.Errorf("%w: the service has no way to authorize a change", identity.ErrDenied)
)

// authorize is the one place that decides whether the caller may make a change. It runs before the change is checked,
// so c.New may be invalid. A refusal wraps identity.ErrDenied. The write requires that restsOn is unchanged.
//
// Roles go by the present state. That is enough, because whatever decides which role a change needs (admin entries,
// guards, kube clusters, scopes) can itself be changed only with the highest role.
func (p *Path) authorize(ctx context.Context, v *view.View, c *Change) (restsOn []precondition.Record, _ error) {
	switch rpc.CallOf(ctx).Kind {
	case rpc.Local:
		return nil, nil
	case 0:
		if authn.ByMember(ctx) || p.trustsOwner {
			return nil, nil
		}
		return nil, errNoCaller
	}
	method, req := c.Call()
	set, err := p.cfg.RPC().ScopesOfPart(ctx, method, req)
	if err != nil {
		set, _ = scope.From(ctx) // a reader's diff should say that the team's operators could not apply it either
	}
	if set == nil {
		return nil, err
	}
	defaults := scope.Defaults{TrustDomain: p.cfg.TrustDomain, Clusters: v.Before.KubeClusters()}
	if err := cmp.Or(set.CheckChange(c.Old, c.New, defaults), err); err != nil {
		return nil, err
	}
	// Meanwhile the record could be moved out of the scope, or the scope be narrowed.
	if c.Old != nil {
		restsOn = append(restsOn, c.Condition())
	}
	for _, s := range set {
		if one := (scope.Set{s}); len(set) == 1 || one.Holds(c.Old) || one.Holds(c.New) {
			restsOn = append(restsOn, precondition.Record{Kind: scopeTable, Key: s.Name, Revision: s.Revision})
		}
	}
	return restsOn, nil
}

// Visible returns a function that reports whether a record counts for the caller's export, diff or apply. It returns
// nil if all do.
func (p *Path) Visible(ctx context.Context) func(record any) bool {
	if set, limited := scope.From(ctx); limited {
		return set.Holds
	}
	return nil
}
