package write

import (
	"context"

	"countersign.io/countersign/internal/state/txn"
	"countersign.io/countersign/server/internal/effects"
)

// This file is the part of package adapt that needs a Path. It has the only two exceptions from authorize, both for
// outside programs. A house test limits who may use them.

// OrUnchecked returns p, or for nil a Path that only plans and writes. An outside program cannot make a Path, so it has
// none for a released service, and a Server has none for an older State. The interceptor still checks roles.
func OrUnchecked(p *Path) *Path {
	if p == nil {
		return &Path{unchecked: true}
	}
	return p
}

// TrustingOwner returns a Path that takes a change without a caller for one of the program that owns the Server. Such a
// program may call the handlers of the services that a Server hands out.
func TrustingOwner(p *Path) *Path {
	trusting := *p
	trusting.trustsOwner = true
	return &trusting
}

func commitUnchecked(ctx context.Context, c *Change) error {
	write, err := c.plan(ctx)
	if err != nil {
		return err
	}
	if txn.InTrial(ctx) { // the state may not know package txn, and would make the change
		return txn.ErrTried
	}
	var none *effects.Planner // it refuses a strict change
	return none.Commit(ctx, nil, &c.Report, write)
}
