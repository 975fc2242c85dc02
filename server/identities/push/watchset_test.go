package push

import (
	"maps"
	"math/rand/v2"
	"testing"
)

func TestWatchSetIsASet(t *testing.T) {
	var set watchSet
	all, want, random := make([]watch, 4), map[*watch]bool{}, rand.New(rand.NewPCG(1, 2))
	for i := range 1000 {
		if w := &all[random.IntN(len(all))]; random.IntN(2) == 0 {
			set.add(w)
			want[w] = true
		} else {
			set.remove(w)
			delete(want, w)
		}
		got := map[*watch]bool{}
		for w := range set.all() {
			got[w] = true
		}
		if !maps.Equal(got, want) || set.len() != len(want) || set.has(&all[0]) != want[&all[0]] {
			t.Fatalf("step %d: it has %v, %d in all: want %v", i, got, set.len(), want)
		}
		if set.len() <= 1 && set.more != nil {
			t.Fatalf("step %d: it keeps a map for %d workloads", i, set.len())
		}
	}
}
