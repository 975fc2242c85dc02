package store

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

func (a *applier) putKubeCluster(d *putKubeClusterData) (any, error) {
	k := d.KubeCluster
	if err := checkKey("kube cluster name", k.Name); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfKube(&k),
		"a kube cluster that is managed, or has several issuers,"); err != nil {
		return nil, err
	}
	old, err := kubeTable.get(a.state, k.Name)
	if err != nil {
		return nil, err
	}
	k.Later = a.level >= level3
	if d.EvictAgents {
		if err := needLevel(a.level, level3, "a kube cluster with other keys"); err != nil {
			return nil, err
		}
	}
	if old != nil {
		if !d.Replace {
			return nil, fmt.Errorf("%w: kube cluster %s: ask for it to be replaced, or choose another name",
				identity.ErrExists, k.Name)
		}
		k.Revision, k.Later = old.Revision, a.level >= level3 && (old.Later || d.EvictAgents)
		if same(&k, old) {
			return old, nil
		}
	}
	k.Revision = a.index
	if err := kubeTable.save(a, &k); err != nil {
		return nil, err
	}
	if d.EvictAgents {
		return &k, a.evictAgentsOf(k.Name)
	}
	return &k, nil
}

func (a *applier) deleteKubeCluster(d *keyData) (any, error) {
	if !kubeTable.has(a.state, d.Key) {
		return nil, fmt.Errorf("%w: kube cluster %s", identity.ErrNotFound, d.Key)
	}
	if err := kubeTable.remove(a, d.Key); err != nil {
		return nil, err
	}
	return nil, a.evictAgentsOf(d.Key)
}

// evictAgentsOf evicts the agents that a kube cluster's tokens attested. That cluster is no longer trusted, and another
// may be registered under its name. Banned agents stay on record.
func (a *applier) evictAgentsOf(cluster string) error {
	agents, err := agentTable.all(a.state)
	if err != nil {
		return err
	}
	for _, r := range agents {
		if r.Kind != "kube" || r.KubeCluster != cluster || r.Banned {
			continue
		}
		if err := agentTable.delete(a.state, r.ID); err != nil {
			return err
		}
		a.changed(change{agent: r, agentGone: true})
	}
	return nil
}

func (a *applier) createJoinToken(j *identity.JoinToken) (any, error) {
	j.ExpiresAt, j.UsedAt = j.ExpiresAt.UTC(), time.Time{}
	if err := checkToken(j); err != nil {
		return nil, err
	}
	if tokenTable.has(a.state, string(j.Hash)) || a.tx.Bucket([]byte(bucketTokenIDs)).Get([]byte(j.ID)) != nil {
		return nil, fmt.Errorf("%w: join token %s: make another one", identity.ErrExists, j.ID)
	}
	return nil, a.putToken(j)
}

// useJoinToken spends a token. A wrong purpose leaves the token unspent.
func (a *applier) useJoinToken(d *useJoinTokenData) (any, error) {
	j, err := a.spendToken(d.Hash, d.Purpose)
	if err != nil {
		return nil, err
	}
	if err := tokenTable.put(a.state, j); err != nil {
		return nil, err
	}
	return j, nil
}

// spendToken returns the token marked as used; the caller stores it. The lookup is by the hash of a 256-bit secret, so
// its timing reveals nothing about other secrets.
func (a *applier) spendToken(hash []byte, purpose string) (*identity.JoinToken, error) {
	if len(hash) == 0 {
		return nil, fmt.Errorf("%w: no join token", identity.ErrUnauthenticated)
	}
	j, err := tokenTable.get(a.state, string(hash))
	switch {
	case err != nil:
		return nil, err
	case j == nil:
		return nil, fmt.Errorf("%w: no such join token: it was not made here, or it expired long ago; make another one",
			identity.ErrUnauthenticated)
	}
	if err := j.Admits(purpose, a.now); err != nil {
		return nil, err
	}
	j.UsedAt = a.now
	return j, nil
}

// admitAgent spends the token and records the agent, or does neither. A refused agent therefore wastes no token, and a
// token admits only one agent.
func (a *applier) admitAgent(d *admitAgentData) (any, error) {
	j, err := a.spendToken(d.Hash, identity.JoinAgent)
	if err != nil {
		return nil, err
	}
	r := &d.Agent
	if r.KubeCluster != j.KubeCluster || r.KubeNode != j.KubeNode {
		return nil, fmt.Errorf(
			"%w: join token %s vouches for node %q of kube cluster %q, and agent %s is to speak for node %q of %q",
			identity.ErrDenied, j.ID, j.KubeNode, j.KubeCluster, r.ID, r.KubeNode, r.KubeCluster)
	}
	if err := a.checkAgent(r); err != nil {
		return nil, err
	}
	if err := errors.Join(storable(j), storable(r)); err != nil {
		return nil, err
	}
	if err := errors.Join(tokenTable.put(a.state, j), agentTable.put(a.state, r)); err != nil {
		return nil, err
	}
	a.changed(change{agent: r})
	return r, nil
}

func (a *applier) agentRecord(id string) (*identity.Agent, error) {
	r, err := agentTable.get(a.state, id)
	if err == nil && r == nil {
		err = fmt.Errorf("%w: agent %s: list the agents to see which there are", identity.ErrNotFound, id)
	}
	return r, err
}

// checkAgent checks the record and sets the fields that the state decides.
func (a *applier) checkAgent(r *identity.Agent) error {
	if err := checkKey("agent ID", r.ID); err != nil {
		return err
	}
	old, err := agentTable.get(a.state, r.ID)
	if err != nil {
		return err
	}
	if old != nil && old.Banned {
		return fmt.Errorf("%w: agent %s is banned", identity.ErrDenied, r.ID)
	}
	if len(r.Key) > 0 && a.level < level3 {
		return needLevel(a.level, level3, "an agent's lasting key")
	}
	r.AttestedAt, r.FirstAt, r.SeenAt, r.Revision = r.AttestedAt.UTC(), time.Time{}, time.Time{}, a.index
	r.Banned, r.BannedMachine, r.BannedName = false, false, ""
	if old != nil && a.level >= level2 {
		if r.FirstAt = old.FirstAt; r.FirstAt.IsZero() {
			r.FirstAt = old.AttestedAt
		}
	}
	r.Later = a.level >= level3 && (old == nil || old.Later)
	if old != nil && len(r.Key) == 0 { // it has none at level 2
		r.Key = old.Key
	}
	return nil
}

func (a *applier) putAgent(r *identity.Agent) (any, error) {
	if err := a.checkAgent(r); err != nil {
		return nil, err
	}
	if err := agentTable.put(a.state, r); err != nil {
		return nil, err
	}
	a.changed(change{agent: r})
	return r, nil
}

func (a *applier) banAgent(d *keyData) (any, error) {
	r, err := a.agentRecord(d.Key)
	machine := a.level >= level3
	if err != nil || r.Banned && r.BannedMachine == machine {
		return nil, err
	}
	if !r.Banned { // a repeated ban must not affect agents that joined by token since the first
		r.Revision = a.index
	}
	r.Banned, r.BannedMachine = true, machine
	if err := agentTable.put(a.state, r); err != nil {
		return nil, err
	}
	a.changed(change{agent: r, agentGone: true})
	return nil, nil
}

func (a *applier) evictAgent(d *evictAgentData) (any, error) {
	if d.Banned {
		if err := needLevel(a.level, level3, "the end of a ban"); err != nil {
			return nil, err
		}
	}
	r, err := a.agentRecord(d.Key)
	if err != nil {
		return nil, err
	}
	if r.Banned && !d.Banned {
		return nil, fmt.Errorf("%w: agent %s is banned: its record is what keeps it out",
			identity.ErrPrecondition, r.ID)
	}
	if err := agentTable.delete(a.state, r.ID); err != nil {
		return nil, err
	}
	r.Banned = false // makes the view remove the record
	a.changed(change{agent: r, agentGone: true})
	return nil, nil
}

func (a *applier) putMember(m *identity.Member) (any, error) {
	if err := checkKey("member ID", m.ID); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfMember(m), "a member's lasting key"); err != nil {
		return nil, err
	}
	old, err := memberTable.get(a.state, m.ID)
	if err != nil {
		return nil, err
	}
	if old != nil && len(old.Key) > 0 { // a caller that could replace the key could impersonate the member
		m.Key = old.Key
	}
	if old != nil && old.Address == m.Address && bytes.Equal(old.Key, m.Key) {
		return nil, nil
	}
	return nil, memberTable.save(a, m)
}

func (a *applier) removeMember(d *keyData) (any, error) {
	if !memberTable.has(a.state, d.Key) {
		return nil, fmt.Errorf("%w: member %s", identity.ErrNotFound, d.Key)
	}
	if err := memberTable.remove(a, d.Key); err != nil {
		return nil, err
	}
	return nil, a.forgetHolder(d.Key)
}
