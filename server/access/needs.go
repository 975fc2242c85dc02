package access

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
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
	AgentsOfMachine(a *identity.Agent) []*identity.Agent
	Revocation(key string) (*revocation.Record, bool)
}

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	return n
}
