package issuance

import (
	"sync"
	"sync/atomic"
)

// spread calls f for 0 to n-1, at most width at a time, and returns when all have returned.
func spread(n, width int, f func(int)) {
	var next atomic.Int64
	work := func() {
		for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
			f(i)
		}
	}
	var wg sync.WaitGroup
	for range min(n, width) - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
}
