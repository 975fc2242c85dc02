package store

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// Tagged returns the names of the records to which an SVID's tag may refer. A table's index is built at its first use,
// because many clusters never need it. From then on it changes together with the records.
func (s *Store) Tagged(table origin.Table, tag uint32) []string {
	s.mu.RLock()
	index := s.view.tags[table]
	names := index[tag]
	s.mu.RUnlock()
	if index != nil {
		return names
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.view.tags[table] == nil {
		s.view.tags[table] = s.view.buildTags(table)
	}
	return s.view.tags[table][tag]
}

func (v *view) buildTags(table origin.Table) origin.Tags {
	index := origin.Tags{}
	switch table {
	case origin.Entries:
		for p := range v.entries.All() {
			e := p.Entry()
			index.Add(origin.EntryTag(e), e.ID)
		}
	case origin.Agents:
		for _, a := range v.agents {
			index.Add(origin.AgentTag(a), a.ID)
		}
	case origin.Accounts:
		for _, row := range v.cached[kindACMEAccount] {
			for tag := range origin.AccountTags(row.record.(*identity.ACMEAccount)) {
				index.Add(tag, row.key)
			}
		}
	case origin.EndedNodes:
		var clusters []identity.KubeCluster
		for _, row := range v.cached[kindKubeCluster] {
			clusters = append(clusters, *row.record.(*identity.KubeCluster))
		}
		var banned []*identity.Agent // one for each node, so that the cost does not grow with the fleet
		for node := range v.bannedNodes {
			banned = append(banned, &identity.Agent{Banned: true, KubeCluster: node.cluster, KubeNode: node.name})
		}
		return origin.OfEndedNodes(clusters, slices.Values(banned))
	}
	return index
}

// retag follows a change that the view has applied. oldAgent or oldAccount is the record that the change replaced, if
// any. The index of nodes changes rarely, and is built again.
func (v *view) retag(c *identity.Change, oldAgent *identity.Agent, oldAccount *identity.ACMEAccount) {
	if index := v.tags[origin.Entries]; index != nil {
		if e := c.OldEntry; e != nil {
			index.Remove(origin.EntryTag(e), e.ID)
		}
		if e := c.NewEntry; e != nil {
			index.Add(origin.EntryTag(e), e.ID)
		}
	}
	if index := v.tags[origin.Agents]; index != nil && c.Agent != nil {
		if oldAgent != nil {
			index.Remove(origin.AgentTag(oldAgent), oldAgent.ID)
		}
		if a := v.agents[c.Agent.ID]; a != nil {
			index.Add(origin.AgentTag(a), a.ID)
		}
	}
	if index := v.tags[origin.Accounts]; index != nil && c.ACMEAccount != "" {
		for tag := range origin.AccountTags(oldAccount) {
			index.Remove(tag, c.ACMEAccount)
		}
		a, _ := acmeTable.find(v, c.ACMEAccount)
		for tag := range origin.AccountTags(a) {
			index.Add(tag, c.ACMEAccount)
		}
	}
	if c.KubeCluster != "" || c.Agent != nil && c.Agent.Banned || oldAgent != nil && oldAgent.Banned {
		v.tags[origin.EndedNodes] = nil
	}
}
