package census

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/epoch"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State   fullState
	Cluster fullCluster
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	revocation.History
	ACMEAccounts() []identity.ACMEAccount
	History() epoch.History
	Revision() uint64
	Revocations() *revocation.Set
}

type fullCluster interface {
	Cluster
	addedCluster
}

type addedCluster = adapt.Cluster

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Cluster = struct {
		Cluster
		addedCluster
	}{cfg.Cluster, adapt.ClusterOf(cfg.Cluster)}
	return n
}
