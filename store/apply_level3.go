package store

import (
	"bytes"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

type (
	putAgentKeyData struct {
		Agent string `json:"agent"`
		Key   []byte `json:"key"`
	}
	seeAgentsData struct {
		Agents []string `json:"agents,omitempty"` // IDs
	}
	forgetAgentsData struct {
		Agents []string  `json:"agents"` // IDs
		Before time.Time `json:"before"` // agents seen since then are kept
	}
	forgetAgentsResult struct {
		Forgotten int `json:"forgotten"`
	}
	raiseSequenceData struct {
		To uint64 `json:"to"`
	}
	moveAuthorityKeyData struct {
		Kind       identity.AuthorityKind `json:"kind"`
		ID         string                 `json:"id"`
		KeyURI     string                 `json:"key_uri"`
		IfRevision uint64                 `json:"if_revision,omitempty"` // 0: any
	}
)

// maxSilence is the longest gap between two see_agents commands after which the cluster still counts as having been
// running.
const maxSilence = 7 * 24 * time.Hour

// admitMember replaces the whole record, because a newly admitted member has a different key from its predecessor of
// the same name.
func (a *applier) admitMember(m *identity.Member) (any, error) {
	if err := checkKey("member ID", m.ID); err != nil {
		return nil, err
	}
	return nil, memberTable.save(a, m)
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
		return nil, fmt.Errorf("%w: agent %s has another lasting key on record", identity.ErrExists, r.ID)
	case len(r.Key) > 0:
		return r, nil
	}
	r.Key = d.Key // keep the revision, which dates a join against a ban: a lagging member may report the key late
	return r, a.storeAgent(r)
}

func (a *applier) storeAgent(r *identity.Agent) error {
	if err := agentTable.put(a.state, r); err != nil {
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
	if err := clusterTable.put(a.state, c); err != nil {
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
		BannedMachine: r.BannedMachine, BannedName: r.CommonName(), Revision: r.Revision,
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
		if err := agentTable.delete(a.state, id); err != nil {
			return nil, err
		}
		a.changed(change{agent: r, agentGone: true})
	}
	return forgetAgentsResult{n}, nil
}

// raiseSequence raises the bundle's sequence after a recovery. The surviving member may have missed bundles that the
// cluster published.
func (a *applier) raiseSequence(d *raiseSequenceData) (any, error) {
	now, err := a.trust()
	if err != nil || d.To <= now.bundle.Sequence {
		return nil, err
	}
	if err := a.setCounter(metaSequence, d.To); err != nil {
		return nil, err
	}
	now.bundle.Sequence = d.To
	a.changed(change{trust: now})
	return nil, nil
}

// moveAuthorityKey gives an authority's key a more exact URI. The Writer's caller must have checked that it names the
// same key.
func (a *applier) moveAuthorityKey(d *moveAuthorityKeyData) (any, error) {
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	switch {
	case err != nil:
		return nil, err
	case d.IfRevision != 0 && d.IfRevision != r.Revision:
		return nil, fmt.Errorf(
			"%w: authority %s is at revision %d, not %d: somebody changed it meanwhile; read it again",
			identity.ErrPrecondition, authorityKey(r), r.Revision, d.IfRevision)
	case r.KeyURI == "" || d.KeyURI == "":
		return nil, fmt.Errorf("%w: the key of authority %s is sealed here, or would be nowhere",
			identity.ErrPrecondition, authorityKey(r))
	case r.KeyURI == d.KeyURI:
		return r, nil
	}
	now := *r
	now.KeyURI = d.KeyURI
	return a.replaceAuthority(before, &now)
}
