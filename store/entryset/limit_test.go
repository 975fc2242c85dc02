package entryset

import (
	"fmt"
	"testing"

	"countersign.io/countersign/identity"
)

func TestMatchUpToStopsAtItsLimit(t *testing.T) {
	x, workload := New(), sel("k8s:ns:shop", "k8s:sa:web")
	for i := range uint64(6) {
		x.Add(i, &identity.Entry{ID: fmt.Sprint(i), Selectors: []identity.Selector{workload[i%2]}})
	}
	for limit := 1; limit <= 7; limit++ {
		if got, want := len(x.MatchUpTo(workload, limit)), min(limit, 6); got != want {
			t.Errorf("with the limit %d: got %d entries, want %d", limit, got, want)
		}
	}
}
