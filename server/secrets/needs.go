package secrets

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/internal/write"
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
	Revocations() *revocation.Set
	SecretPolicy(prefix string, id identity.Pattern) (*secret.Policy, bool)
}

func resolve(cfg Config) needs {
	cfg.Writes = write.OrUnchecked(cfg.Writes)
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	return n
}
