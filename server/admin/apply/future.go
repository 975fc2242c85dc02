package apply

import (
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/admin/adminapi"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/providers"
)

// future holds services that judge by the state after the transaction. A record must be valid beside the others that
// there will be. Otherwise one transaction could store two records that each rule the other out.
type future struct {
	view      *view.View
	access    *access.Service
	operator  adminapi.Planned
	partners  federations.Planned
	providers *providers.Service
	planner   *effects.Planner
}

// stateAfter has the view's reads, and the other methods of the store.
type stateAfter struct {
	*view.View
	present
}

// present puts the store's methods one level below the view's.
type present struct{ State }

func (x *run) newFuture() *future {
	changes := make([]view.Change, len(x.changes))
	for i, c := range x.changes {
		changes[i] = c.records
	}
	st := stateAfter{x.cfg.Writes.View(changes), present{x.state}}
	f := &future{view: st.View, partners: x.cfg.Partners.Planned(st), providers: x.cfg.Providers.With(st, st)}
	f.access = x.cfg.Access.With(st, f.providers.Loose)
	f.operator = x.cfg.Operator.Planned(st, f.access)
	f.planner = x.cfg.Planner.With(f.partners.EntryWarnings, f.providers.EntryWarnings)
	if x.dry || x.options.Strict {
		f.planner = f.planner.AskingDatabases()
	}
	return f
}
