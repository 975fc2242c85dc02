package authority

import (
	"context"
	"iter"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State fullState
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	ACMEAccounts() []identity.ACMEAccount
	EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry]
	Federations() []identity.Federation
	LeftRoots() []identity.LeftRoot
	PutLeftRoot(ctx context.Context, r identity.LeftRoot) error
}

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	return n
}
