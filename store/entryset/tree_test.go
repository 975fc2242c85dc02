package entryset

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"reflect"
	"runtime"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
)

func sel(in ...string) (out []identity.Selector) {
	for _, s := range in {
		out = append(out, identity.Selector(s))
	}
	return identity.SortSelectors(out)
}

// check returns the number of entries. Sizes must add up, and every entry must hang below its own selectors.
func (n *node) check(t *testing.T, path []identity.Selector) int {
	t.Helper()
	size := len(n.own)
	for s, e := range n.edges {
		kid := e.to
		if kid == nil {
			kid = &node{size: 1, own: []Packed{e.only}}
		}
		if kid.size == 0 || slices.Contains(path, s) {
			t.Errorf("the edge %s below %v is empty or repeated", s, path)
		}
		size += kid.check(t, append(slices.Clone(path), s))
	}
	if size != n.size {
		t.Errorf("the node below %v says that it has %d entries, and has %d", path, n.size, size)
	}
	for _, p := range n.own {
		if !identity.Subset(slices.Sorted(slices.Values(path)), p.Entry().Selectors) {
			t.Errorf("entry %s hangs below %v, which are not all its own", p.id(), path)
		}
	}
	return size
}

// The index finds what comparing with every entry finds, through inserts, updates and deletes.
func TestIndexAgreesWithBruteForce(t *testing.T) {
	for seed := range uint64(8) {
		rnd := rand.New(rand.NewPCG(seed, 2))
		x, all := New(), map[string]*identity.Entry{}
		pick := func(from, to int) []identity.Selector {
			var s []identity.Selector
			for range from + rnd.IntN(to-from+1) {
				// a few selectors are common, many are rare
				s = append(s, identity.Selector(fmt.Sprint("k8s:ns:", int(rnd.ExpFloat64()*6))))
			}
			return identity.SortSelectors(s)
		}
		for step := range 4000 {
			id := fmt.Sprint(rnd.IntN(600))
			if old := x.Remove(id); !reflect.DeepEqual(old, all[id]) {
				t.Fatalf("removed %+v, want %+v", old, all[id])
			}
			delete(all, id)
			if rnd.IntN(3) > 0 {
				all[id] = &identity.Entry{ID: id, Selectors: pick(1, 5), Revision: uint64(step)}
				x.Add(uint64(step), all[id])
			}
			if step%40 != 0 {
				continue
			}
			own := pick(0, 12)
			twice := slices.Sorted(slices.Values(slices.Repeat(own, 2)))
			var want []*identity.Entry
			for _, e := range all {
				if identity.Subset(e.Selectors, own) {
					want = append(want, e)
				}
			}
			slices.SortFunc(want, func(a, b *identity.Entry) int { return cmp.Compare(a.Revision, b.Revision) })
			if got := OldestFirst(x.Match(nil, twice)); len(got)+len(want) > 0 && !reflect.DeepEqual(got, want) {
				t.Fatalf("seed %d, step %d: %v matches %v, want %v", seed, step, own, got, want)
			}
			if n := x.tree.check(t, nil); n != len(all) || x.Len() != n {
				t.Fatalf("the index has %d entries, want %d", n, len(all))
			}
		}
		for id := range all {
			x.Remove(id)
		}
		if x.Len() != 0 || len(x.tree.edges) != 0 || x.tree.size != 0 {
			t.Error("an empty index holds something")
		}
	}
}

// How entries are laid out in practice: each namespace and service account, and the worst case for an index over single
// selectors, where every one of them is common.
func layouts() map[string]func(n int) (entries []*identity.Entry, workload []identity.Selector) {
	make := func(i int, selectors ...string) *identity.Entry {
		return &identity.Entry{ID: fmt.Sprint(i), Selectors: sel(selectors...)}
	}
	workload := func(more ...string) []identity.Selector {
		return sel(append(more, "k8s:cluster:prod", "k8s:pod-name:web-0", "k8s:pod-uid:7", "k8s:node-name:n1",
			"agent:kind:kube", "agent:kube-cluster:prod",
			"agent:kube-node:n1", "unix:uid:1000", "unix:gid:1000", "unix:path:/web")...)
	}
	return map[string]func(int) ([]*identity.Entry, []identity.Selector){
		"accounts": func(n int) (out []*identity.Entry, w []identity.Selector) {
			for i := range n {
				out = append(out, make(i, "k8s:cluster:prod", fmt.Sprint("k8s:ns:", i%50), fmt.Sprint("k8s:sa:", i)))
			}
			return out, workload("k8s:ns:17", "k8s:sa:517")
		},
		"grid": func(n int) (out []*identity.Entry, w []identity.Selector) {
			side := 1
			for side*side < n {
				side++
			}
			for i := range n {
				out = append(out,
					make(i, "k8s:cluster:prod", fmt.Sprint("k8s:ns:", i%side), fmt.Sprint("k8s:sa:", i/side)))
			}
			return out, workload("k8s:ns:3", "k8s:sa:4")
		},
	}
}

func setOf(entries []*identity.Entry) *Set {
	x := New()
	for i, e := range entries {
		x.Add(uint64(i), e)
	}
	return x
}

// The collector's work grows with the number of objects.
func TestAnEntryIsOneObject(t *testing.T) {
	for name, layout := range layouts() {
		entries, _ := layout(20_000)
		var before, after runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&before)
		x := setOf(entries)
		runtime.GC()
		runtime.ReadMemStats(&after)
		if objects := int(after.HeapObjects) - int(before.HeapObjects); objects > x.Len()*5/4 {
			t.Errorf("%s: %d objects for %d entries", name, objects, len(entries))
		}
		runtime.KeepAlive(entries)
	}
}

// The cost of a look-up, counted instead of timed, does not grow with the entries.
func TestMatchWorkIsBounded(t *testing.T) {
	for name, layout := range layouts() {
		for _, n := range []int{1_000, 100_000} {
			entries, workload := layout(n)
			x := setOf(entries)
			compared, visited := 0, 0
			var walk func(*node)
			walk = func(n *node) {
				visited++
				compared += len(n.own)
				for _, s := range workload {
					if e, ok := n.edges[s]; e.to != nil {
						walk(e.to)
					} else if ok {
						compared++
					}
				}
			}
			walk(x.tree)
			if found := x.Match(nil, workload); len(found) != 1 || compared > 4*crowded || visited > len(workload) {
				t.Errorf("%s of %d: %d found, %d entries compared, %d nodes visited",
					name, n, len(found), compared, visited)
			}
		}
	}
}

func BenchmarkMatch(b *testing.B) {
	for name, layout := range layouts() {
		for _, n := range []int{1_000, 10_000, 100_000} {
			b.Run(fmt.Sprintf("layout=%s/entries=%d", name, n), func(b *testing.B) {
				entries, workload := layout(n)
				s := setOf(entries)
				b.ReportAllocs()
				for b.Loop() {
					if len(OldestFirst(s.Match(nil, workload))) != 1 {
						b.Fatal("no match")
					}
				}
			})
		}
	}
}
