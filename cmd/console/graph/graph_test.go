package graph

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"
)

func TestCallersStandLeftAndLinesDoNotCross(t *testing.T) {
	p := Layout([]Edge{{"a", "y"}, {"b", "x"}})
	var order []string
	for _, n := range p.Nodes {
		order = append(order, n.Name)
	}
	if got := strings.Join(order, ""); got != "abyx" || p.Nodes[0].X >= p.Nodes[2].X {
		t.Fatalf("%+v", p.Nodes)
	}
}

// Random graphs have cycles, loops and parallel edges.
func TestAnyGraphIsDrawnWhole(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for size := range 20 {
		var edges []Edge
		for range 2 * size {
			edges = append(edges, Edge{fmt.Sprint(random.IntN(size)), fmt.Sprint(random.IntN(size))})
		}
		p := Layout(edges)
		if !reflect.DeepEqual(p, Layout(edges)) || len(p.Lines) != len(edges) {
			t.Fatalf("%v: the picture changes, or lacks a line", edges)
		}
		at := map[string]Node{}
		for _, n := range p.Nodes {
			if n.X < 0 || n.Y < 0 || n.X+NodeWidth > p.Width || n.Y+NodeHeight > p.Height {
				t.Errorf("%+v is outside", n)
			}
			for _, m := range at {
				if m.X == n.X && max(m.Y-n.Y, n.Y-m.Y) < NodeHeight {
					t.Errorf("%+v covers %+v", n, m)
				}
			}
			at[n.Name] = n
		}
		touches := func(name, point string) bool {
			var x, y int
			fmt.Sscan(point, &x, &y)
			n := at[name]
			return n.X <= x && x <= n.X+NodeWidth && n.Y <= y && y <= n.Y+NodeHeight
		}
		for i, e := range edges {
			f := strings.Fields(strings.NewReplacer("M", " ", "C", " ", "L", " ").Replace(p.Lines[i].Path))
			if !touches(e.From, f[0]+" "+f[1]) || !touches(e.To, f[len(f)-2]+" "+f[len(f)-1]) {
				t.Errorf("%s does not lead from %+v to %+v", p.Lines[i].Path, at[e.From], at[e.To])
			}
		}
	}
}
