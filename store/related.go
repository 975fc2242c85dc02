package store

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/entryset"
	"countersign.io/countersign/store/overlap"
)

// This file finds the records that a change concerns. No read here depends on the number of other records.

func intentionKey(r *identity.Intention) overlap.Key {
	return overlap.Key{A: string(r.From), B: string(r.To), ID: r.ID}
}

// IntentionsOverlapping returns the rules that share a source and a destination with the patterns. It looks at up to
// limit rules, and reports whether that was enough.
func (s *Store) IntentionsOverlapping(from, to identity.Pattern, limit int) ([]*identity.Intention, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.intentions.byNames.Find(string(from), string(to), limit)
}

func policyKey(p *secret.Policy) overlap.Key { return overlap.Key{A: p.Prefix, B: string(p.ID)} }

func (v *view) putPolicy(p *secret.Policy) {
	v.policies.Put(p)
	v.policyNames.Put(policyKey(p), p)
}

func (v *view) removePolicy(p *secret.Policy) {
	v.policies.Remove(p.Prefix, p.ID)
	v.policyNames.Remove(policyKey(p))
}

// SecretPoliciesOverlapping is IntentionsOverlapping for the policies that share a name and an ID with the arguments.
func (s *Store) SecretPoliciesOverlapping(prefix string, id identity.Pattern, limit int) ([]*secret.Policy, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.policyNames.Find(prefix, string(id), limit)
}

// GivenIDs returns the SPIFFE IDs and templates of up to limit entries, in order, if they begin with the text.
func (s *Store) GivenIDs(prefix string, limit int) []string {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.entries.IDs(prefix, limit)
}

// EntriesGiving returns all entries that may give an ID of the pattern (identity.MayGive), ordered by their IDs. Some
// may have expired.
func (s *Store) EntriesGiving(pattern identity.Pattern) (entries []*identity.Entry) {
	s.mu.RLock()
	found := s.view.entries.Overlapping(pattern)
	s.mu.RUnlock()

	for _, p := range found {
		if e := p.Entry(); identity.MayGive(e.SPIFFEID, e.Selectors, pattern) {
			entries = append(entries, e)
		}
	}
	slices.SortFunc(entries, func(a, b *identity.Entry) int { return strings.Compare(a.ID, b.ID) })
	return entries
}

// MatchUpTo is Match for sorted selectors. Of more than limit entries it returns at most limit.
func (s *Store) MatchUpTo(sel []identity.Selector, limit int) []*identity.Entry {
	s.mu.RLock()
	found := s.view.entries.MatchUpTo(sel, limit)
	s.mu.RUnlock()
	return s.dropExcluded(entryset.OldestFirst(found), sel)
}

// MatchWithoutFacts returns the entries that select on a pod's labels or owner, and whose other selectors are all among
// sel (sorted). Unless only is nil, it looks only at the entries with those IDs. complete is false if there are more
// than limit.
func (s *Store) MatchWithoutFacts(sel []identity.Selector, only []string,
	limit int) (entries []*identity.Entry, complete bool) {
	s.mu.RLock()
	ids := only
	if only == nil {
		ids = s.view.entries.IDsNeedingFacts(sel, limit+1)
	}
	var found []entryset.Packed
	for _, id := range ids {
		if p, ok := s.view.entries.Get(id); ok {
			found = append(found, p)
		}
	}
	s.mu.RUnlock()
	if len(found) > limit {
		return nil, false
	}

	return slices.DeleteFunc(entryset.OldestFirst(found), func(e *identity.Entry) bool {
		return !e.NamesFacts() || !identity.Subset(identity.WithoutFacts(e.Selectors), sel)
	}), true
}

// EntriesNamingAgent returns how many entries select the agent by its ID.
func (s *Store) EntriesNamingAgent(id string) int {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.entries.NamingAgent(id)
}

// AllAdminEntries returns the entries that give an admin role, in no order. Some may have expired.
func (s *Store) AllAdminEntries() (out []*identity.Entry) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, entries := range s.view.admins {
		out = append(out, entries...)
	}
	return out
}

// machine is one of the two things by which a ban extends to other agents.
type machine struct {
	node       kubeNode
	commonName string
}

func machinesOf(a *identity.Agent) (out []machine) {
	if a == nil {
		return nil
	}
	if a.KubeNode != "" {
		out = append(out, machine{node: kubeNode{a.KubeCluster, a.KubeNode}})
	}
	if name := a.CommonName(); name != "" {
		out = append(out, machine{commonName: name})
	}
	return out
}

// indexMachines follows the replacement of an agent's record. Either may be nil.
func (v *view) indexMachines(old, a *identity.Agent) {
	for _, m := range machinesOf(old) {
		v.machines[m] = slices.DeleteFunc(v.machines[m], func(id string) bool { return id == old.ID })
		if len(v.machines[m]) == 0 {
			delete(v.machines, m)
		}
	}
	for _, m := range machinesOf(a) {
		v.machines[m] = append(v.machines[m], a.ID)
	}
}

// AgentsOfMachine returns the other agents with the same Kubernetes node or certificate name, ordered by ID.
func (s *Store) AgentsOfMachine(a *identity.Agent) (out []*identity.Agent) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, m := range machinesOf(a) {
		for _, id := range s.view.machines[m] {
			if id != a.ID {
				out = append(out, s.view.agents[id])
			}
		}
	}
	slices.SortFunc(out, func(x, y *identity.Agent) int { return strings.Compare(x.ID, y.ID) })
	return slices.Compact(out)
}
