package clock

import (
	"context"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/epoch"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State   fullState
	Barrier adapt.Cluster
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	Bundle() *identity.Bundle
	History() epoch.History
	BeginEpoch(ctx context.Context, b epoch.Break) error
	revocation.History
}

func resolve(cfg Config) needs {
	n := needs{Config: cfg, Barrier: adapt.ClusterOf(cfg.Cluster)}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	return n
}
