package sortedset

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestAgreesWithAMap(t *testing.T) {
	random, set, want := rand.New(rand.NewPCG(1, 2)), New(cmp.Compare[int]), map[int]bool{}
	for step := range 40_000 {
		v := random.IntN(2000)
		if step < 20_000 && random.IntN(3) > 0 { // the set grows, and is then emptied
			set.Put(v)
			want[v] = true
		} else {
			set.Remove(v)
			delete(want, v)
		}
		if step%500 != 0 {
			continue
		}
		rest := slices.DeleteFunc(slices.Sorted(maps.Keys(want)), func(x int) bool { return x < v })
		if got := slices.Collect(set.From(v)); !slices.Equal(got, rest) {
			t.Fatalf("step %d, from %d: got %v, want %v", step, v, got, rest)
		}
	}
}
