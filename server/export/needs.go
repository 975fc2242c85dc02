package export

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/state/anchor"
)

// needs is Config with the methods that its released interfaces lack: see package adapt.
type needs struct {
	Config
	State addedState // that of Agents, which may be nil
}

type addedState interface {
	AuditLogs() ([]anchor.Log, error)
	Members() []identity.Member
}

func resolve(cfg Config) needs { return needs{Config: cfg, State: adapt.StateOf(cfg.Agents)} }
