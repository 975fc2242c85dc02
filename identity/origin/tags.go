package origin

import (
	"iter"
	"slices"

	"countersign.io/countersign/identity"
)

// Table is a kind of record that is found by its tag.
type Table uint8

// The tables.
const (
	Entries    Table = iota // by EntryTag
	Agents                  // by AgentTag
	Accounts                // by AccountTags
	EndedNodes              // by what Origin.Node returns; see OfEndedNodes
	Tables                  // is how many there are
)

// Tags holds the names of a table's records by their tags. Its slices never change. A nil Tags stays empty.
type Tags map[uint32][]string

// Add adds a name.
func (t Tags) Add(tag uint32, name string) {
	if t != nil {
		t[tag] = append(slices.Clip(t[tag]), name)
	}
}

// Remove removes a name, if it is there.
func (t Tags) Remove(tag uint32, name string) {
	if rest := slices.DeleteFunc(slices.Clone(t[tag]), func(n string) bool { return n == name }); len(rest) > 0 {
		t[tag] = rest
	} else {
		delete(t, tag)
	}
}

// OfEndedNodes returns the tags that a ban has ended for pods without an agent. A node has no record, and its
// generation is the number of its lifted bans. So these are its earlier generations, and the present one during a ban.
func OfEndedNodes(clusters []identity.KubeCluster, agents iter.Seq[*identity.Agent]) Tags {
	ended, lifted := Tags{}, map[string]map[string]uint64{}
	for _, k := range clusters {
		lifted[k.Name] = k.LiftedBans
		for node, n := range k.LiftedBans {
			for generation := range n {
				ended.Add(digest(generation, k.Name, node).tag(), node)
			}
		}
	}
	for a := range agents {
		if a.Banned && a.KubeNode != "" {
			ended.Add(digest(lifted[a.KubeCluster][a.KubeNode], a.KubeCluster, a.KubeNode).tag(), a.KubeNode)
		}
	}
	return ended
}
