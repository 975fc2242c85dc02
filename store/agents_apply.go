package store

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

type admitAgentData struct {
	Hash  []byte         `json:"hash"` // of the join token
	Agent identity.Agent `json:"agent"`
}

type evictAgentData struct {
	Key string `json:"key"`
	// Banned allows evicting a banned agent, which ends the ban. It needs level 3.
	Banned bool `json:"banned,omitempty"`
}

type putAgentKeyData struct {
	Agent string `json:"agent"`
	Key   []byte `json:"key"`
}

type seeAgentsData struct {
	Agents []string `json:"agents,omitempty"` // IDs
}

type forgetAgentsData struct {
	Agents []string  `json:"agents"` // IDs
	Before time.Time `json:"before"` // agents seen since then are kept
}

type forgetAgentsResult struct {
	Forgotten int `json:"forgotten"`
}

// maxSilence is the longest gap between two see_agents commands after which the cluster still counts as having been
// running.
const maxSilence = 7 * 24 * time.Hour

// describesMachine reports whether the record has a field or a selector of level 4.
func describesMachine(a *identity.Agent) bool {
	return a.Name != "" || a.Address != "" || a.Provider != "" || a.ProviderSince != 0 ||
		slices.ContainsFunc(a.Selectors, identity.Selector.OfMachine)
}

const machineFeature = "an agent with a name, with labels, or of a cloud or a TPM"

func levelOfAgent(a *identity.Agent) uint32 {
	switch {
	case a.Generation != 0:
		return level5
	case describesMachine(a):
		return level4
	case len(a.Key) > 0 || !a.SeenAt.IsZero() || a.Later || a.BannedMachine || a.BannedName != "":
		return level3
	case !a.FirstAt.IsZero():
		return level2
	}
	return 1
}

// admitAgent spends the token and records the agent, or does neither. A refused agent therefore wastes no token, and a
// token admits only one agent. The same step evicts the agent that the token replaces.
func (a *applier) admitAgent(d *admitAgentData) (any, error) {
	j, err := a.spendToken(d.Hash, identity.JoinAgent)
	if err != nil {
		return nil, err
	}
	r := &d.Agent
	if r.KubeCluster != j.KubeCluster || r.KubeNode != j.KubeNode {
		return nil, fmt.Errorf("%w: join token %s is for node %q of Kubernetes cluster %q, but agent %s claims node "+
			"%q of cluster %q", identity.ErrDenied, j.ID, j.KubeNode, j.KubeCluster, r.ID, r.KubeNode, r.KubeCluster)
	}
	if err := a.checkAgent(r); err != nil {
		return nil, err
	}
	if err := errors.Join(storable(j), storable(r)); err != nil {
		return nil, err
	}
	if err := a.evictReplaced(j); err != nil {
		return nil, err
	}
	if err := errors.Join(tokenTable.put(a, j), agentTable.put(a, r)); err != nil {
		return nil, err
	}
	a.changed(change{agent: r})
	return r, nil
}

// evictReplaced evicts the agent that a token replaces, unless that agent is gone. A ban that came after the token's
// creation wins, because the token was meant for a machine that was still trusted.
func (a *applier) evictReplaced(j *identity.JoinToken) error {
	if j.Replaces == "" {
		return nil
	}
	old, err := agentTable.get(a.state, j.Replaces)
	if err != nil || old == nil {
		return err
	}
	if old.Banned {
		return fmt.Errorf("%w: join token %s replaces agent %s, which has since been banned",
			identity.ErrDenied, j.ID, old.ID)
	}
	_, err = a.evictAgent(&evictAgentData{Key: old.ID})
	return err
}

func (a *applier) agentRecord(id string) (*identity.Agent, error) {
	r, err := agentTable.get(a.state, id)
	if err == nil && r == nil {
		err = fmt.Errorf("%w: agent %s. To list the agents, run: `countersign agent list`", identity.ErrNotFound, id)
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
	if describesMachine(r) && a.level < level4 {
		return needLevel(a.level, level4, machineFeature)
	}
	// Of two processes that show an instance's token, only the first becomes its agent, whichever members they ask.
	if old != nil && old.Provider != "" && !bytes.Equal(old.Key, r.Key) {
		return fmt.Errorf("%w: agent %s is already registered with a different persistent key (key_file). Check "+
			"whether the key file was replaced, or another machine uses the same agent ID", identity.ErrExists, r.ID)
	}
	r.AttestedAt, r.FirstAt, r.SeenAt, r.Revision = r.AttestedAt.UTC(), time.Time{}, time.Time{}, a.index
	r.Banned, r.BannedMachine, r.BannedName = false, false, ""
	if old != nil && a.level >= level2 {
		if r.FirstAt = old.FirstAt; r.FirstAt.IsZero() {
			r.FirstAt = old.AttestedAt
		}
	}
	if r.Generation = a.newGeneration(); old != nil && old.ProviderSince == r.ProviderSince {
		r.Generation = old.Generation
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
	if err := agentTable.put(a, r); err != nil {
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
	if err := agentTable.put(a, r); err != nil {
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
		return nil, fmt.Errorf("%w: agent %s is banned, and was not evicted. Evicting the agent would lift the ban",
			identity.ErrPrecondition, r.ID)
	}
	if r.Banned {
		if err := a.liftBan(r); err != nil {
			return nil, err
		}
	}
	if err := agentTable.delete(a, r.ID); err != nil {
		return nil, err
	}
	r.Banned = false // makes the view remove the record
	a.changed(change{agent: r, agentGone: true})
	return nil, nil
}

// putAgentKey accepts only the first key that an agent reports, so that a thief of its SVID cannot gain lasting access.
func (a *applier) putAgentKey(d *putAgentKeyData) (any, error) {
	r, err := a.agentRecord(d.Agent)
	switch {
	case err != nil:
		return nil, err
	case r.Banned:
		return nil, fmt.Errorf("%w: agent %s is banned", identity.ErrDenied, r.ID)
	case len(d.Key) == 0:
		return nil, fmt.Errorf("%w: no key", identity.ErrInvalid)
	case len(r.Key) > 0 && !bytes.Equal(r.Key, d.Key):
		return nil, fmt.Errorf("%w: agent %s is already registered with a different persistent key (key_file). Check "+
			"whether the key file was replaced, or another machine uses the same agent ID", identity.ErrExists, r.ID)
	case len(r.Key) > 0:
		return r, nil
	}
	r.Key = d.Key // keep the revision, which dates a join against a ban: a lagging member may report the key late
	return r, a.storeAgent(r)
}

func (a *applier) storeAgent(r *identity.Agent) error {
	if err := agentTable.put(a, r); err != nil {
		return err
	}
	a.changed(change{agent: r})
	return nil
}

// seeAgents records that the agents are connected and that a leader is tracking connections.
func (a *applier) seeAgents(d *seeAgentsData) (any, error) {
	c, err := clusterTable.get(a.state, clusterKey)
	if err != nil {
		return nil, err
	}
	if c.AliveAt.IsZero() || a.now.Sub(c.AliveAt) > maxSilence {
		c.AgentsFrom = a.now
	}
	c.AliveAt = a.now
	if err := clusterTable.put(a, c); err != nil {
		return nil, err
	}
	for _, id := range d.Agents {
		r, err := agentTable.get(a.state, id)
		if err != nil {
			return nil, err
		}
		if r == nil || !a.now.After(r.SeenAt) {
			continue
		}
		r.SeenAt = a.now // the agent's rights do not change, so its revision stays
		if err := a.storeAgent(r); err != nil {
			return nil, err
		}
	}
	a.changed(change{agentsFrom: c.AgentsFrom})
	return nil, nil
}

// lastSeen returns the agent's last known contact, or from if that is later.
func lastSeen(r *identity.Agent, from time.Time) time.Time {
	for _, t := range []time.Time{r.AttestedAt, r.SeenAt} {
		if t.After(from) {
			from = t
		}
	}
	return from
}

// tombstone returns the part of a banned agent's record that is kept for ever. It keeps out the agent and the other
// agents of its machine.
func tombstone(r *identity.Agent) *identity.Agent {
	return &identity.Agent{
		ID: r.ID, Kind: r.Kind, KubeCluster: r.KubeCluster, KubeNode: r.KubeNode, Banned: true,
		BannedMachine: r.BannedMachine, BannedName: r.CommonName(), Revision: r.Revision, Name: r.Name,
		Generation: r.Generation,
	}
}

func isTombstone(r *identity.Agent) bool {
	return r.Banned && len(r.Selectors) == 0 && len(r.Key) == 0 && r.AttestedAt.IsZero() && r.FirstAt.IsZero() &&
		r.SeenAt.IsZero() && r.KubeAccount == ""
}

// forgetAgents removes the agents that were not seen since d.Before. It reduces banned agents to tombstones.
func (a *applier) forgetAgents(d *forgetAgentsData) (any, error) {
	c, err := clusterTable.get(a.state, clusterKey)
	if err != nil {
		return nil, err
	}
	n := 0
	for _, id := range d.Agents {
		r, err := agentTable.get(a.state, id)
		if err != nil {
			return nil, err
		}
		if r == nil || isTombstone(r) || !lastSeen(r, c.AgentsFrom).Before(d.Before) {
			continue
		}
		n++
		if r.Banned {
			if err := a.storeAgent(tombstone(r)); err != nil {
				return nil, err
			}
			continue
		}
		if err := agentTable.delete(a, id); err != nil {
			return nil, err
		}
		a.changed(change{agent: r, agentGone: true})
	}
	return forgetAgentsResult{n}, nil
}
