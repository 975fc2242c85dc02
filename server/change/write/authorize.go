package write

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// scopeTable names the scopes in a precondition.
const scopeTable = "scopes"

// errNoCaller is a fault in the program.
var errNoCaller = fmt.Errorf("%w: cannot authorize the change, because the caller is unknown. This is a bug in "+
	"Countersign", identity.ErrDenied)

// authorize is the one place that decides whether the caller may make a change. It runs before the change is checked,
// so c.New may be invalid. A refusal wraps identity.ErrDenied. The write requires that restsOn is unchanged.
//
// Roles go by the present state. That is enough, because whatever decides which role a change needs (admin entries,
// guards, kube clusters, scopes) can itself be changed only with the highest role.
func (p *Path) authorize(ctx context.Context, v *view.View, c *Change) (restsOn []txn.Record, _ error) {
	switch rpc.CallOf(ctx).Kind {
	case rpc.Local:
		return nil, nil
	case 0:
		if authn.ByMember(ctx) {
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
	outside := set.CheckChange(c.Old, c.New, defaults)
	if outside != nil {
		set, outside = p.checkWithdrawal(v, c, set, defaults, outside)
	}
	if err := cmp.Or(outside, err); err != nil {
		return nil, err
	}
	// Meanwhile the record could be moved out of the scope, or the scope be narrowed.
	if c.Old != nil {
		restsOn = append(restsOn, c.Condition())
	}
	for _, s := range set {
		if one := (scope.Set{s}); len(set) == 1 || one.Holds(c.Old) || one.Holds(c.New) {
			restsOn = append(restsOn, txn.Record{Kind: scopeTable, Key: s.Name, Revision: s.Revision})
		}
	}
	return restsOn, nil
}

// checkWithdrawal returns the one scope whose operators may take back an entry that is not within it, or a refusal.
func (p *Path) checkWithdrawal(v *view.View, c *Change, set scope.Set, d scope.Defaults,
	refusal error) (scope.Set, error) {
	old, next, _ := view.As[identity.Entry](c.Change)
	if old == nil {
		return nil, refusal
	}
	notes, err := p.state.Stranded()
	if err != nil {
		return nil, err
	}
	all := scope.SetOf(v.Before.Scopes())
	keepsIDs := next != nil && next.SPIFFEID == old.SPIFFEID && slices.Equal(next.Selectors, old.Selectors) &&
		next.ExpiresAt.Equal(old.ExpiresAt) && next.KeepDefault == old.KeepDefault
	for _, s := range set {
		if !scope.MayWithdraw(s, all, old, next, notes[scope.NameOf(old)], d) {
			continue
		}
		if keepsIDs {
			return scope.Set{s}, nil
		}
		gain := effects.WithdrawalAdds(v.Before, s, old, d, p.givesBlockedID(old))
		if gain == "" {
			return scope.Set{s}, nil
		}
		remedy := "Ask an operator with a cluster-wide role"
		if (scope.Set{s}).Holds(old) { // so only a default ID keeps the scope from managing the entry
			remedy = scope.DefaultsRemedy(s, old.Selectors, d)
		}
		refusal = fmt.Errorf("%w: cannot change or delete this entry, because your role is limited to %s. A workload "+
			"could gain access as a side effect (%s). %s", identity.RefusedNoRole, set, gain, remedy)
	}
	return nil, refusal
}

// givesBlockedID reports whether this cluster or its upstream blocks an ID that the entry may give.
func (p *Path) givesBlockedID(e *identity.Entry) bool {
	now := p.cfg.Now()
	for r := range p.state.Revocations().All() {
		if !r.Deleted && now.Before(r.BlockUntil) &&
			identity.MayGive(e.SPIFFEID, e.Selectors, identity.Pattern(r.Subject().ID)) {
			return true
		}
	}
	return false
}

// Visible returns a function that reports whether a record counts for the caller's export, diff or apply. It returns
// nil if all do. A team's stranded entries count, so that they go when it drops them from its files.
func (p *Path) Visible(ctx context.Context) func(record any) bool {
	set, limited := scope.From(ctx)
	if !limited {
		return nil
	}
	all := sync.OnceValue(func() scope.Set { return scope.SetOf(p.state.Scopes()) })
	notes := sync.OnceValue(func() map[string]orphaned.Note {
		notes, _ := p.state.Stranded() // without them the team sees less, and check reports the error
		return notes
	})
	return func(record any) bool {
		if set.Holds(record) {
			return true
		}
		e, ok := record.(*identity.Entry)
		return ok && (set.HasWorkload(e.Selectors) || set.OwnerOfIDs(e) != nil) &&
			set.Lost(notes()[scope.NameOf(e)]) && !all().Holds(e)
	}
}
