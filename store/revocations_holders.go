package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
)

// Members refuse the SVIDs of a banned machine or a removed kube cluster by themselves, but proxies need a revocation.
// These commands make both changes at once, and find the revocation's holders in the state that they change.

// BanAndRevoke bans the agent r.ID, and stores r for all SVIDs of its machine. It needs level 6.
func (w *Writer) BanAndRevoke(ctx context.Context, r revocation.Record) error {
	return w.do(ctx, banAndRevoke, time.Time{}, putData[revocation.Record]{Record: r})
}

// DeleteKubeClusterAndRevoke is DeleteKubeCluster, and stores r for all SVIDs of the cluster's pods. r has the ID
// revocation.KubeClusterID. It needs level 6.
func (w *Writer) DeleteKubeClusterAndRevoke(ctx context.Context, r revocation.Record) error {
	return w.do(ctx, deleteKubeClusterAndRevoke, time.Time{}, putData[revocation.Record]{Record: r})
}

func (a *applier) banAndRevoke(d *putData[revocation.Record]) (any, error) {
	r := &d.Record
	ban, err := a.agentRecord(r.Key())
	if err != nil {
		return nil, err
	}
	if !ban.Banned {
		ban.Revision = a.index // as banAgent will set it
	}
	r.Ban, r.Holders = true, nil
	if err := agentTable.each(a.state, func(other *identity.Agent) {
		if other.ID == ban.ID || onBannedMachine(other, ban) {
			r.Holders = append(append(r.Holders, origin.AgentTag(other)), origin.LastingAgentTags(other)...)
		}
	}); err != nil {
		return nil, err
	}
	r.Holders = append(r.Holders, origin.MachineTags(ban)...)
	k, err := kubeTable.get(a.state, ban.KubeCluster)
	if err != nil {
		return nil, err
	}
	if k != nil && ban.KubeNode != "" {
		r.Holders = append(r.Holders, origin.NodeTag(k, ban.KubeNode))
	}
	if err := a.revokeHolders(d); err != nil {
		return nil, err
	}
	return a.banAgent(&keyData{ban.ID})
}

func (a *applier) deleteKubeClusterAndRevoke(d *putData[revocation.Record]) (any, error) {
	r := &d.Record
	name, ok := r.KubeCluster()
	k, err := kubeTable.get(a.state, name)
	if err != nil {
		return nil, err
	}
	if !ok || k == nil {
		return nil, fmt.Errorf("%w: kube cluster %s", identity.ErrNotFound, name)
	}
	r.Holders = origin.KubeClusterTags(k)
	// These find the SVIDs without a stamp.
	if err := agentTable.each(a.state, func(agent *identity.Agent) {
		if agent.KubeCluster != name {
			return
		}
		r.Holders = append(r.Holders, origin.NodeTag(k, agent.KubeNode))
		if agent.Kind == "kube" { // any other stays, and may serve more than pods
			r.Holders = append(r.Holders, origin.AgentTag(agent))
		}
	}); err != nil {
		return nil, err
	}
	if err := a.revokeHolders(d); err != nil {
		return nil, err
	}
	return a.deleteKubeCluster(&keyData{name})
}

// revokeHolders is the first write of its command, because only it can be refused.
func (a *applier) revokeHolders(d *putData[revocation.Record]) error {
	slices.Sort(d.Record.Holders)
	d.Record.Holders = slices.Compact(d.Record.Holders)
	_, err := a.putRevocation(d)
	return err
}
