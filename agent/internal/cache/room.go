package cache

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// A member ends a stream that reports more workloads than it watches, and all of them need that stream. So the cache
// keeps within the limits of package push, which are those of every release, and refuses only what does not fit.
const (
	maxWorkloads    = 20000
	maxPodWorkloads = 4        // of a sidecar
	maxWeight       = 32 << 20 // see weigh
)

// load is what a member holds for an agent's watched workloads.
type load struct{ workloads, weight int }

// weigh returns a member's estimate of the bytes that it needs for a workload. It also exceeds the size on the wire.
func weigh(selectors Selectors, svids []identity.X509SVID) int {
	const each = 64
	n := each
	if selectors != "" {
		separators := strings.Count(string(selectors), "\x00")
		n += each*(separators+1) + len(selectors) - separators
	}
	for i := range svids {
		n += each + len(svids[i].EntryID)
	}
	return n
}

func (c *Cache) limit() load {
	if c.cfg.Sidecar {
		return load{maxPodWorkloads, maxWeight}
	}
	return load{maxWorkloads, maxWeight}
}

// loadWith returns the load if a workload had the weight now instead of was. One that is not watched has the weight 0.
func (c *Cache) loadWith(was, now int) load {
	return load{c.load.workloads - min(was, 1) + min(now, 1), c.load.weight - was + now}
}

func (l load) within(limit load) bool {
	return l.workloads <= limit.workloads && l.weight <= limit.weight
}

// fits reports whether a workload of the weight was can have these selectors and SVIDs.
func (c *Cache) fits(was int, selectors Selectors, svids []identity.X509SVID) bool {
	return c.loadWith(was, weigh(selectors, svids)).within(c.limit())
}

// fitsRefusal reports whether one more refusal may be watched. Refusals leave half of the room to identities.
func (c *Cache) fitsRefusal(selectors Selectors) bool {
	limit := c.limit()
	return c.loadWith(0, weigh(selectors, nil)).within(load{limit.workloads / 2, limit.weight / 2})
}

// cutToFit makes a response fit, if necessary by leaving out the SVIDs of entries that the workload did not have
// before. It reports whether any are left.
func (c *Cache) cutToFit(w *Workload, res *Result) bool {
	if c.fits(w.weight, res.Selectors, res.SVIDs) {
		return true
	}
	kept := slices.DeleteFunc(slices.Clone(res.SVIDs), func(s identity.X509SVID) bool {
		return !slices.ContainsFunc(w.svids, func(had identity.X509SVID) bool { return had.EntryID == s.EntryID })
	})
	if len(kept) == 0 || !c.fits(w.weight, res.Selectors, kept) {
		return false
	}
	res.SVIDs, res.LeftOut = kept, c.errFull()
	return true
}

func (c *Cache) errFull() error {
	return fault.Unavailable(fmt.Errorf("this agent is at capacity, with %s and %d MiB of selectors and entry IDs "+
		"(the limits are %d workloads and %d MiB). Stop some workloads, or spread them over more nodes",
		prose.Count(c.load.workloads, "workload", "workloads"), c.load.weight>>20, c.limit().workloads, maxWeight>>20))
}
