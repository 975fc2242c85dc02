package issuance

import (
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State fullState
	Pods  fullPods
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	Revocations() *revocation.Set
}

type fullPods interface {
	Pods
	addedPods
}

type addedPods = adapt.Pods

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Pods = struct {
		Pods
		addedPods
	}{cfg.Pods, adapt.PodsOf(cfg.Pods)}
	return n
}
