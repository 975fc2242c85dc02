package kube

import (
	"maps"
	"sync"
	"sync/atomic"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// interest is an identity.Interest prepared for lookups. It is immutable, and nil if entries refer to no facts.
type interest struct {
	pods, namespaces map[string]struct{} // keys of labels
	owners           bool
}

func newInterest(i identity.Interest) *interest {
	if i.Empty() {
		return nil
	}
	set := func(keys []string) map[string]struct{} {
		out := make(map[string]struct{}, len(keys))
		for _, k := range keys {
			out[k] = struct{}{}
		}
		return out
	}
	return &interest{pods: set(i.PodLabels), namespaces: set(i.NamespaceLabels), owners: i.Owners}
}

func (i *interest) equal(o *interest) bool {
	if i == nil || o == nil {
		return i == o
	}
	return i.owners == o.owners && maps.Equal(i.pods, o.pods) && maps.Equal(i.namespaces, o.namespaces)
}

// currentInterest holds the interest in one cluster.
type currentInterest struct {
	mu      sync.Mutex // makes set and watch atomic
	value   atomic.Pointer[interest]
	changed retry.Broadcast
}

func (c *currentInterest) get() *interest { return c.value.Load() }

// set restarts the watches if the interest differs, because the cached facts do not cover another one.
func (c *currentInterest) set(in identity.Interest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := newInterest(in); !c.get().equal(i) {
		c.value.Store(i)
		c.changed.Notify()
	}
}

// watch returns the interest, and a channel that is closed when it changes.
func (c *currentInterest) watch() (*interest, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.get(), c.changed.Changed()
}

// SetInterest sets, per kube cluster, the facts that entries refer to. A cluster whose interest is unchanged keeps its
// cache.
func (v *Verifier) SetInterest(in map[string]identity.Interest) {
	v.setMu.Lock()
	defer v.setMu.Unlock()
	v.interests = in
	for _, c := range v.clusters.Load().all {
		if c.api != nil {
			c.api.interest.set(in[c.Name])
		}
	}
}
