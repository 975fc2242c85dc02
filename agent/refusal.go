package agent

import (
	"context"
	"time"
)

const (
	// refusedFor is how long a refusal is cached. A process that asks in a loop costs a member at most one request in
	// that time.
	refusedFor = 2 * time.Second
	// refusedWait is how long a caller with a cached refusal waits for the entries to change.
	refusedWait = 100 * time.Millisecond
)

// refusal is a member's cached refusal. The member watches the workload like one that has an identity, and a change of
// its entries ends the refusal.
type refusal struct {
	err     error
	until   time.Time
	watched bool          // the member can watch this workload
	over    chan struct{} // closed when the refusal ends
}

// refuse remembers a refusal. The caller holds mu.
func (c *cache) refuse(key string, selectors selectorList, err error, now time.Time) {
	if c.byKey[key] != nil {
		return
	}
	w := c.add(key)
	// A member knows a sidecar's pod by its token. It knows other workloads only by the selectors that it accepted.
	w.selectors, w.refused = selectors,
		&refusal{err: err, until: now.Add(refusedFor), watched: c.pod || len(selectors) > 0, over: make(chan struct{})}
	if w.refused.watched {
		c.watch(w.handle)
	}
	c.schedule(w, w.refused.until)
}

// lifted waits briefly for the refusal to end, and reports whether it did.
func (r *refusal) lifted(ctx context.Context) bool {
	t := time.NewTimer(refusedWait)
	defer t.Stop()
	select {
	case <-r.over:
		return true
	case <-t.C:
	case <-ctx.Done():
	}
	return false
}
