package yamlfile

import (
	"errors"
	"slices"

	"go.yaml.in/yaml/v3"
)

// Resolve follows an alias. The caller must bound its work, because aliases can repeat a node any number of times.
func Resolve(n *yaml.Node) *yaml.Node {
	if n.Kind == yaml.AliasNode {
		return n.Alias
	}
	return n
}

// IsNull reports whether a node is absent, or is the value of a key with nothing after it.
func IsNull(n *yaml.Node) bool { return n == nil || Resolve(n).ShortTag() == "!!null" }

// Pair is a key of a mapping and its value. Neither is an alias.
type Pair struct {
	Key, Value *yaml.Node
	Merged     bool // it is from a mapping that follows <<
}

// maxMerges is how many mappings one mapping may merge, directly or through others.
const maxMerges = 100

// Pairs returns a mapping's own pairs, and then those of the mappings that it merges with <<. A merged key yields to
// an own one, and to one that was merged before it. A key that one mapping has twice comes twice, for the caller to
// refuse. Any other node has no pairs.
func Pairs(n *yaml.Node) ([]Pair, error) {
	if n == nil || n.Kind != yaml.MappingNode {
		return nil, nil
	}
	m := merger{pairs: make([]Pair, 0, len(n.Content)/2)}
	err := m.add(n)
	return m.pairs, err
}

type merger struct {
	pairs  []Pair
	taken  map[string]bool // the keys of the mappings so far; nil while reading the first
	merges int
}

func (m *merger) add(n *yaml.Node) error {
	var sources []*yaml.Node
	first := len(m.pairs)
	for i := 0; i+1 < len(n.Content); i += 2 {
		switch key, value := Resolve(n.Content[i]), Resolve(n.Content[i+1]); {
		case key.Tag != "!!merge":
			if !m.taken[key.Value] {
				m.pairs = append(m.pairs, Pair{key, value, m.taken != nil})
			}
		case value.Kind == yaml.SequenceNode:
			sources = append(sources, value.Content...)
		default:
			sources = append(sources, value)
		}
	}
	if m.taken == nil && len(sources) == 0 {
		return nil
	} else if m.taken == nil {
		m.taken = map[string]bool{}
	}
	for _, p := range m.pairs[first:] {
		m.taken[p.Key.Value] = true
	}
	for _, source := range sources {
		if m.merges++; m.merges > maxMerges {
			return errors.New("the YAML merge key << merges too many mappings. Check whether a mapping is merged " +
				"into itself")
		}
		if source = Resolve(source); source.Kind != yaml.MappingNode {
			return errors.New("the YAML merge key << needs a mapping. Write \"<<: *ANCHOR\" or \"<<: [*FIRST, " +
				"*SECOND]\"")
		}
		if err := m.add(source); err != nil {
			return err
		}
	}
	return nil
}

// HasKey reports whether a mapping has the key, or merges it.
func HasKey(n *yaml.Node, key string) bool {
	pairs, _ := Pairs(n) // whoever reads the mapping reports the error
	return slices.ContainsFunc(pairs, func(p Pair) bool { return p.Key.Value == key })
}
