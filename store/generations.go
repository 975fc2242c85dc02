package store

import (
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// An SVID names the generations of the records that it was issued on. A change that ends access begins a new one, so
// that undoing the change, or creating the record again, revives no SVID. Only the store sets generations. Providers,
// role bindings and ACME accounts have their field Since for this.

// newGeneration returns a number that no earlier command has given. Below level 5, every generation is zero.
func (a *applier) newGeneration() uint64 {
	if a.level < level5 {
		return 0
	}
	return a.index
}

// setEntryGenerations sets those of an entry that replaces old, which may be nil. From level 5 on, power that begins
// goes by its generation and by no clock.
func (a *applier) setEntryGenerations(e, old *identity.Entry) {
	e.Generation, e.PowerGeneration = a.newGeneration(), 0
	if old != nil && old.SPIFFEID == e.SPIFFEID && slices.Equal(old.Selectors, e.Selectors) && !old.Expired(a.now) {
		e.Generation = old.Generation
	}
	switch {
	case a.level < level5 || !e.Powerful():
	case e.Begins(old, a.now):
		e.PowerGeneration, e.PowerSince = a.index, time.Time{}
	default:
		e.PowerGeneration = old.PowerGeneration
	}
}

// setClusterGenerations sets those of a kube cluster that replaces old, which may be nil. anew says that the earlier
// registration is no longer trusted.
func (a *applier) setClusterGenerations(k, old *identity.KubeCluster, anew bool) {
	k.Generation, k.DefaultGeneration, k.LiftedBans = a.newGeneration(), a.newGeneration(), nil
	if old == nil || anew {
		return
	}
	k.Generation, k.LiftedBans = old.Generation, old.LiftedBans
	if k.DefaultID == old.DefaultID {
		k.DefaultGeneration = old.DefaultGeneration
	}
}

// renewAgents begins a new generation of the agents that stay on record although they are shut out.
func (a *applier) renewAgents(shutOut func(*identity.Agent) bool) error {
	if a.level < level5 {
		return nil
	}
	agents, err := agentTable.all(a.state)
	if err != nil {
		return err
	}
	for _, r := range agents {
		if r.Banned || !shutOut(r) {
			continue
		}
		r.Generation = a.index
		if err := a.storeAgent(r); err != nil {
			return err
		}
	}
	return nil
}

// liftBan begins a new generation of all that a ban covers, as the ban ends: see Store.BannedWith and Store.NodeBanned.
func (a *applier) liftBan(ban *identity.Agent) error {
	if a.level < level5 {
		return nil
	}
	if err := a.renewAgents(func(r *identity.Agent) bool {
		return ban.BannedMachine && onBannedMachine(r, ban)
	}); err != nil || ban.KubeNode == "" {
		return err
	}
	k, err := kubeTable.get(a.state, ban.KubeCluster)
	if err != nil || k == nil {
		return err
	}
	lifted := map[string]uint64{}
	maps.Copy(lifted, k.LiftedBans)
	lifted[ban.KubeNode]++
	k.LiftedBans = lifted // the registration is the same, so its revision stays
	return kubeTable.save(a, k)
}

// onBannedMachine reports whether the ban of a machine shuts out r.
func onBannedMachine(r, ban *identity.Agent) bool {
	sameNode := ban.KubeNode != "" && r.KubeCluster == ban.KubeCluster && r.KubeNode == ban.KubeNode
	joinedSince := r.Kind == kindJoinedAgent && r.Revision >= ban.Revision
	sameName := ban.CommonName() != "" && r.CommonName() == ban.CommonName()
	return (sameNode && !joinedSince) || sameName
}
