package directory

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/mesh/imports"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State fullState
	Kube  fullKube
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	imports.Entries
	Federations() []identity.Federation
}

type fullKube interface {
	Kube
	addedKube
}

type addedKube = adapt.Pods

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Kube = struct {
		Kube
		addedKube
	}{cfg.Kube, adapt.PodsOf(cfg.Kube)}
	return n
}
