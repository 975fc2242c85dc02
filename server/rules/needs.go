package rules

import (
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/mesh/imports"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/server/internal/write"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State   fullState
	Entries imports.Entries // see adapt.EntriesOf
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	Revocations() *revocation.Set
}

func resolve(cfg Config) needs {
	cfg.Writes = write.OrUnchecked(cfg.Writes)
	n := needs{Config: cfg, Entries: adapt.EntriesOf(cfg.State)}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	return n
}
