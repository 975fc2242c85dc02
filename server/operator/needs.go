package operator

import (
	"context"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/epoch"
	"countersign.io/countersign/server/internal/write"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State fullState
	Clock fullClock
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	BanAndRevoke(ctx context.Context, r revocation.Record) error
	DeleteKubeClusterAndRevoke(ctx context.Context, r revocation.Record) error
	Foreign() []identity.Foreign
	History() epoch.History
	Revoke(ctx context.Context, r revocation.Record) (revocation.Record, error)
}

type fullClock interface {
	Clock
	addedClock
}

type addedClock = adapt.Clock

func resolve(cfg Config) needs {
	cfg.Writes = write.OrUnchecked(cfg.Writes)
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Clock = struct {
		Clock
		addedClock
	}{cfg.Clock, adapt.ClockOf(cfg.Clock)}
	return n
}
