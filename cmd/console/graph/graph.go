// Package graph lays out a small directed graph in columns, so that arrows point to the right and pass no box.
// The same edges in the same order give the same picture, so a page does not jump when it is drawn again.
package graph

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Sizes, in pixels.
const (
	NodeWidth  = 184
	NodeHeight = 44
	columnGap  = 88
	rowGap     = 22
	laneHeight = 4 // of an edge that passes a column
	margin     = 24
)

// Edge leads from one node to another, or to the same.
type Edge struct{ From, To string }

// Node is a box. X and Y are its upper left corner.
type Node struct {
	Name string
	X, Y int
}

// Line is the course of an edge.
type Line struct {
	Path string // SVG path data, from the source to the destination
	X, Y int    // a point on it for a label
}

// Picture has one line for each edge, in their order. Its nodes are in reading order.
type Picture struct {
	Width, Height int
	Nodes         []Node
	Lines         []Line
}

// slot is a place in a column: a node, or a lane for an edge that passes.
type slot struct {
	name        string
	lane        bool
	column, y   int
	rank        float64
	left, right []*hop
}

func (s *slot) x() int { return margin + s.column*(NodeWidth+columnGap) }

func (s *slot) height() int {
	if s.lane {
		return laneHeight
	}
	return NodeHeight
}

// hop is the part of an edge between two neighbouring columns.
type hop struct{ left, right *slot }

// Layout places the nodes that the edges name. It is meant for a hundred edges at the most.
func Layout(edges []Edge) Picture {
	column := columns(edges)
	var grid [][]*slot
	place := func(s *slot) *slot {
		for len(grid) <= s.column {
			grid = append(grid, nil)
		}
		grid[s.column] = append(grid[s.column], s)
		return s
	}
	nodes := map[string]*slot{}
	for _, name := range names(edges) {
		nodes[name] = place(&slot{name: name, column: column[name]})
	}
	routes := make([][]*hop, len(edges))
	for i, e := range edges {
		at, end := nodes[e.From], nodes[e.To]
		if at.column > end.column {
			at, end = end, at
		}
		for at != end {
			next := end
			if at.column+1 < end.column {
				next = place(&slot{lane: true, column: at.column + 1})
			}
			h := &hop{at, next}
			at.right, next.left, routes[i] = append(at.right, h), append(next.left, h), append(routes[i], h)
			at = next
		}
	}
	untangle(grid)
	p := Picture{Height: stack(grid), Width: 2*margin + max(0, len(grid)*(NodeWidth+columnGap)-columnGap)}
	for _, s := range slices.Concat(grid...) {
		slices.SortStableFunc(s.left, func(a, b *hop) int { return a.left.y - b.left.y })
		slices.SortStableFunc(s.right, func(a, b *hop) int { return a.right.y - b.right.y })
		if !s.lane {
			p.Nodes = append(p.Nodes, Node{s.name, s.x(), s.y})
		}
	}
	loops := map[string]int{}
	for i, e := range edges {
		if e.From == e.To {
			p.Lines = append(p.Lines, loop(nodes[e.From], loops[e.From]))
			loops[e.From]++
			continue
		}
		p.Lines = append(p.Lines, draw(routes[i], column[e.From] > column[e.To]))
	}
	return p
}

func names(edges []Edge) (all []string) {
	for _, e := range edges {
		all = append(all, e.From, e.To)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// columns puts each node to the right of its callers. An edge that closes a cycle points to the left.
func columns(edges []Edge) map[string]int {
	out, called := map[string][]string{}, map[string]bool{}
	for _, e := range edges {
		if e.From != e.To {
			out[e.From], called[e.To] = append(out[e.From], e.To), true
		}
	}
	var order []string
	seen := map[string]bool{}
	var visit func(string)
	visit = func(name string) {
		if seen[name] {
			return
		}
		seen[name] = true
		for _, to := range out[name] {
			visit(to)
		}
		order = append(order, name)
	}
	all := names(edges)
	for _, name := range all {
		if !called[name] {
			visit(name)
		}
	}
	for _, name := range all {
		visit(name)
	}
	slices.Reverse(order)
	column := map[string]int{}
	for i, name := range order {
		for _, earlier := range order[:i] {
			if slices.Contains(out[earlier], name) || slices.Contains(out[name], earlier) {
				column[name] = max(column[name], column[earlier]+1)
			}
		}
	}
	return column
}

// untangle sorts each column by the mean position of its neighbours, back and forth.
func untangle(grid [][]*slot) {
	number := func(column []*slot) {
		for i, s := range column {
			s.rank = (float64(i) + 0.5) / float64(len(column))
		}
	}
	for _, column := range grid {
		number(column)
	}
	for sweep := range 7 {
		for i := range grid {
			hops, other := func(s *slot) []*hop { return s.left }, func(h *hop) *slot { return h.left }
			if sweep%2 == 1 {
				i = len(grid) - 1 - i
				hops, other = func(s *slot) []*hop { return s.right }, func(h *hop) *slot { return h.right }
			}
			for _, s := range grid[i] {
				if n := len(hops(s)); n > 0 {
					s.rank = 0
					for _, h := range hops(s) {
						s.rank += other(h).rank / float64(n)
					}
				}
			}
			slices.SortStableFunc(grid[i], func(a, b *slot) int { return cmp.Compare(a.rank, b.rank) })
			number(grid[i])
		}
	}
}

// stack centres the columns on one line, and returns the picture's height.
func stack(grid [][]*slot) (height int) {
	heights := make([]int, len(grid))
	for i, column := range grid {
		for _, s := range column {
			s.y = heights[i]
			heights[i] += s.height() + rowGap
		}
		height = max(height, heights[i]-rowGap)
	}
	for i, column := range grid {
		for _, s := range column {
			s.y += margin + (height-heights[i]+rowGap)/2
		}
	}
	return height + 2*margin
}

// port spreads the hops of one side over the slot's height, so that parallel edges stay apart.
func (s *slot) port(side []*hop, h *hop) int {
	return s.y + s.height()*(2*slices.Index(side, h)+1)/(2*len(side))
}

func draw(route []*hop, leftwards bool) Line {
	type point struct{ x, y int }
	var points []point
	for _, h := range route {
		points = append(points, point{h.left.x() + NodeWidth, h.left.port(h.left.right, h)},
			point{h.right.x(), h.right.port(h.right.left, h)})
	}
	if leftwards {
		slices.Reverse(points)
	}
	var path strings.Builder
	var l Line
	for i, verb := 0, "M"; i < len(points); i, verb = i+2, "L" {
		a, b := points[i], points[i+1]
		l.X, l.Y = (a.x+b.x)/2, (a.y+b.y)/2
		fmt.Fprintf(&path, "%s%d %dC%d %d %d %d %d %d", verb, a.x, a.y, l.X, a.y, l.X, b.y, b.x, b.y)
	}
	l.Path = path.String()
	return l
}

// loop draws the nth edge from a node to itself, above the box.
func loop(s *slot, n int) Line {
	x, top := s.x()+NodeWidth-48*(n%3+1), s.y-rowGap
	return Line{fmt.Sprintf("M%d %dC%d %d %d %d %d %d", x, s.y, x, top, x+36, top, x+36, s.y), x + 18, s.y - 14}
}
