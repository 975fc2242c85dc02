package issuance

import (
	"sync"
	"sync/atomic"

	"countersign.io/countersign/internal/stack"
)

// spread calls f for 0 to n-1, at most width at a time, and returns when all have returned. The caller takes part, and
// each helper takes one number after the other, because growing a new goroutine's stack costs half a signature.
func spread(n, width int, f func(int)) {
	var next atomic.Int64
	work := func() {
		for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
			f(i)
		}
	}
	var wg sync.WaitGroup
	for range min(n, width) - 1 {
		wg.Go(func() {
			if int(next.Load()) < n {
				stack.ForCall()
				work()
			}
		})
	}
	work()
	wg.Wait()
}
