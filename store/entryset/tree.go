package entryset

import (
	"slices"

	"countersign.io/countersign/identity"
)

// node is a part of a tree that finds the entries whose selectors are all among a workload's, without looking at the
// others.
//
// The edges are selectors. At the root, an entry goes under whichever of its selectors has the fewest entries at that
// time. When a node gets crowded, its entries move under a second selector, and so on. A lookup follows only the
// workload's selectors. Its cost depends on their number and on the number of matches, but not on the number of
// entries. That holds even if each selector alone is common, as with namespaces and service accounts.
type node struct {
	size  int // entries here and below
	own   []Packed
	edges map[identity.Selector]edge // nil until the node is crowded; always there at the root
}

// edge leads to a node or to a single entry. Most entries have a selector of their own, and so need no node.
type edge struct {
	to   *node
	only Packed // if to is nil
}

func (e edge) size() int {
	if e.to == nil {
		return 1
	}
	return e.to.size
}

// crowded is how many entries a node holds before it spreads them: comparing a few entries is cheaper than
// looking up every selector of the workload.
const crowded = 16

func newTree() *node { return &node{edges: make(map[identity.Selector]edge)} }

// insert adds an entry below n, which path leads to.
func (n *node) insert(p Packed, path []identity.Selector) {
	n.size++
	if n.edges != nil && n.passDown(p, path) {
		return
	}
	if n.own = append(n.own, p); n.edges == nil && len(n.own) > crowded {
		crowd := n.own
		*n = *newTree()
		for _, p := range crowd {
			n.insert(p, path)
		}
	}
}

// passDown puts an entry under its selector with the fewest entries. It reports false if path has all its selectors.
func (n *node) passDown(p Packed, path []identity.Selector) bool {
	var via identity.Selector
	var best edge
	for s := range p.selectors() {
		if slices.Contains(path, s) {
			continue
		}
		e, ok := n.edges[s]
		if !ok {
			n.edges[s] = edge{only: p}
			return true
		}
		if best == (edge{}) || e.size() < best.size() {
			via, best = s, e
		}
	}
	if best == (edge{}) {
		return false
	}
	if best.to == nil {
		best = edge{to: &node{size: 1, own: []Packed{best.only}}}
		n.edges[via] = best
	}
	best.to.insert(p, append(path, via))
	return true
}

// remove looks for the entry as a match of its own selectors would, and reports whether it was there.
func (n *node) remove(p Packed) bool {
	if i := slices.Index(n.own, p); i >= 0 {
		n.own = slices.Delete(n.own, i, i+1)
		n.size--
		return true
	}
	for s := range p.selectors() {
		if e := n.edges[s]; e.only == p || e.to != nil && e.to.remove(p) {
			if e.to == nil || e.to.size == 0 {
				delete(n.edges, s)
			}
			n.size--
			return true
		}
	}
	return false
}

// any reports whether there is a match.
func (n *node) any(sel []identity.Selector) bool {
	return !n.visit(sel, func(Packed) bool { return false })
}

// visit calls f for each entry whose selectors are all among sel, which is sorted. It reports false as soon as f does.
func (n *node) visit(sel []identity.Selector, f func(Packed) bool) bool {
	for _, p := range n.own {
		if p.among(sel) && !f(p) {
			return false
		}
	}
	if len(n.edges) == 0 {
		return true
	}
	for i, s := range sel {
		e, ok := n.edges[s]
		if !ok || i > 0 && s == sel[i-1] {
			continue
		}
		if e.to != nil {
			if !e.to.visit(sel, f) {
				return false
			}
		} else if e.only.among(sel) && !f(e.only) {
			return false
		}
	}
	return true
}
