package entryset

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/idindex"
	"countersign.io/countersign/store/sortedset"
)

// nameIndex knows the SPIFFE IDs that entries give, and the agents that they select.
type nameIndex struct {
	ids *sortedset.Set[Packed]
	// templates has only the entries with placeholders, because ids finds the others with far less memory.
	templates idindex.Index[Packed]
	agents    map[string]int // how many entries have the selector agent:id with this value
}

func newNameIndex() *nameIndex {
	return &nameIndex{agents: make(map[string]int), ids: sortedset.New(func(a, b Packed) int {
		_, idA, nameA := (*reader)(&a).head()
		_, idB, nameB := (*reader)(&b).head()
		if c := strings.Compare(nameA, nameB); c != 0 {
			return c
		}
		return strings.Compare(idA, idB)
	})}
}

func (x *nameIndex) insert(p Packed) {
	x.ids.Put(p)
	if p.isTemplate() {
		x.templates.Add(p.givenIDs(), p.id(), p)
	}
	x.countAgents(p, 1)
}

func (x *nameIndex) remove(p Packed) {
	x.ids.Remove(p)
	if p.isTemplate() {
		x.templates.Remove(p.givenIDs(), p.id())
	}
	x.countAgents(p, -1)
}

func (p Packed) isTemplate() bool { return strings.Contains(p.SPIFFEID(), "{") }

func (p Packed) givenIDs() idindex.Name {
	return idindex.OfTemplate(p.SPIFFEID(), slices.Collect(p.selectors()))
}

func (x *nameIndex) countAgents(p Packed, by int) {
	for s := range p.selectors() {
		if id, ok := strings.CutPrefix(string(s), "agent:id:"); ok {
			if x.agents[id] += by; x.agents[id] == 0 {
				delete(x.agents, id)
			}
		}
	}
}

// IDs returns the first SPIFFE IDs and templates that begin with the text, one for each entry.
func (x *Set) IDs(prefix string, limit int) (out []string) {
	for p := range x.names.ids.From(pack(0, &identity.Entry{SPIFFEID: prefix})) {
		id := p.SPIFFEID()
		if len(out) == limit || !strings.HasPrefix(id, prefix) {
			break
		}
		out = append(out, id)
	}
	return out
}

// Overlapping returns, in no order, at least the entries that may give an ID of the pattern.
func (x *Set) Overlapping(pattern identity.Pattern) []Packed {
	found := slices.Collect(x.names.templates.Overlapping(idindex.OfPattern(pattern)))
	first := &identity.Entry{SPIFFEID: strings.TrimSuffix(string(pattern), "*")}
	for p := range x.names.ids.From(pack(0, first)) {
		if !pattern.Matches(p.SPIFFEID()) {
			break
		}
		if !p.isTemplate() {
			found = append(found, p)
		}
	}
	return found
}

// NamingAgent returns how many entries select the agent by its ID.
func (x *Set) NamingAgent(id string) int { return x.names.agents[id] }
