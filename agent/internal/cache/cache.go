// Package cache holds the workloads' X.509-SVIDs, with their open streams, pending requests and renewal timers. It
// decides what may be served and when it ends. It does no I/O, and expects verified SVIDs.
//
// Find returns a cached identity or a Flight, which the caller completes with FinishFlight. The member is kept informed
// through TakeWatch and ListUses, and the saved state through TakeUnsaved and Snapshot.
package cache

import (
	"bytes"
	"container/heap"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/hostclock"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
)

// Config configures a cache.
type Config struct {
	Sidecar bool // the agent serves only one pod
	Persist bool // track changes for TakeUnsaved
	// Clock is the node's. It may be nil.
	Clock *hostclock.Clock
	// Compromised is the agent's list of revoked keys. It may be nil.
	Compromised *distrust.List
}

// Cache holds every workload that the agent knows. It is safe for concurrent use. All timers share one heap.
type Cache struct {
	cfg Config

	mu         sync.Mutex // guards what follows, and the unexported fields of each Workload and Stream
	byKey      map[string]*Workload
	byHandle   map[uint64]*Workload
	timers     timers
	slots      batching.Diary
	handles    uint64 // the last one given
	epochs     uint64
	streams    int
	uses       uses
	issuer     [][]byte          // the last issuer chain: SVIDs share it
	counters   Stats             // the event counters
	tombstones map[string]uint64 // by key: the revision at which a workload lost its identity
	revoked    *revocation.Set   // nil if it is empty

	rearm retry.Signal // the first timer may have changed

	load      load                // the sum over the watched workloads
	unwatched map[uint64]struct{} // handles that the member is to be told about
	deferred  map[uint64]struct{} // handles for Watch.deferred
	watchWake retry.Signal        // of the session; nil without one

	unsavedKeys map[string]struct{} // workloads whose files are out of date
	unsavedUses bool                // the file of uses is out of date
	saveWake    retry.Signal
}

// New returns an empty cache. It starts nothing.
func New(cfg Config) *Cache {
	c := &Cache{
		cfg:         cfg,
		byKey:       map[string]*Workload{},
		byHandle:    map[uint64]*Workload{},
		unwatched:   map[uint64]struct{}{},
		deferred:    map[uint64]struct{}{},
		tombstones:  map[string]uint64{},
		unsavedKeys: map[string]struct{}{},
		slots:       batching.Diary{Seats: identity.MaxBatch},
		rearm:       retry.NewSignal(),
		saveWake:    retry.NewSignal(),
	}
	c.uses.init()
	return c
}

// Find returns the workload of a key. f is nil if the workload can be answered from the cache. Otherwise f is its
// pending request, which the caller must launch if mine is set. If no member is reachable (offline), live SVIDs are
// served past their half-life.
func (c *Cache) Find(key string, now time.Time, offline bool) (w *Workload, f *Flight, mine bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w = c.byKey[key]
	if w != nil && w.Refusal != nil {
		if now.Before(w.Refusal.until) && !offline {
			return w, nil, false
		}
		c.drop(w, w.Refusal.Err)
		w = nil
	}
	if w == nil {
		w = c.add(key)
	}
	if w.live(now) && (offline || !w.needsRenewal(now)) {
		return w, nil, false
	}
	f, mine = w.beginFlight(now)
	return w, f, mine
}

func (c *Cache) add(key string) *Workload {
	c.handles++
	who, _, _ := strings.Cut(key, tokenMark)
	w := &Workload{Caller: who, key: key, handle: c.handles, index: -1, minRevision: c.tombstones[key]}
	c.newEpoch(w)
	c.byKey[key] = w
	c.byHandle[w.handle] = w
	return w
}

func (c *Cache) newEpoch(w *Workload) {
	c.epochs++
	w.epoch, w.lostAt = c.epochs, nil
}

// Usable reports whether a live SVID can be served while no newer one is to be had.
func (c *Cache) Usable(w *Workload, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.gone == nil && w.live(now)
}

// drop forgets a workload and ends its streams.
func (c *Cache) drop(w *Workload, why error) {
	if w.gone != nil {
		return
	}
	w.gone = why
	delete(c.byKey, w.key)
	delete(c.byHandle, w.handle)
	if w.index >= 0 {
		heap.Remove(&c.timers, w.index)
	}
	if w.Refusal != nil {
		close(w.Refusal.over)
	}
	if len(w.svids) > 0 {
		c.count(w.svids, -1)
		if w.delivered {
			c.countDetached(w.svids)
		}
		c.markUnsaved(w.key)
	}
	if w.weight > 0 {
		c.watch(w)
	}
	c.wakeStreams(w)
}

// DropAll drops every workload that has SVIDs, and returns their number.
func (c *Cache) DropAll(why error) (n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if len(w.svids) > 0 {
			n++
			c.drop(w, why)
		}
	}
	return n
}

// EpochOf returns a number that changes with the workload's entries, or the reason why the workload is gone.
func (c *Cache) EpochOf(w *Workload) (uint64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.epoch, w.gone
}

// Intern returns the chain that is held already if it is the same, so that thousands of SVIDs share one.
func (c *Cache) Intern(chain [][]byte) [][]byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !slices.EqualFunc(c.issuer, chain, bytes.Equal) {
		c.issuer = chain
	}
	return c.issuer
}

// Stats holds the cache's gauges and counters. agent.Status describes them.
type Stats struct {
	Workloads, Streams, SVIDs, LateTokens              int
	FirstExpiry                                        time.Time
	X509Issued, Renewed, Denied, Failed, RenewalFailed uint64
}

// Stats returns the current gauges and counters.
func (c *Cache) Stats() Stats {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.counters
	s.Streams = c.streams
	s.LateTokens, _ = c.countLate()
	for _, w := range c.byKey {
		if len(w.svids) > 0 {
			s.Workloads++
		}
		s.SVIDs += len(w.svids)
		if e := w.expires(); !e.IsZero() && (s.FirstExpiry.IsZero() || e.Before(s.FirstExpiry)) {
			s.FirstExpiry = e
		}
	}
	return s
}

// Forget drops the workload of a key, if there is one, and ends its streams with why.
func (c *Cache) Forget(key string, why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w := c.byKey[key]; w != nil {
		c.drop(w, why)
	}
}

// FederatesWith are the trust domains that an SVID which is held, or has expired beside one, federates with.
func (c *Cache) FederatesWith() map[spiffeid.TrustDomain]bool {
	out := map[spiffeid.TrustDomain]bool{}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		for _, s := range w.watchedSVIDs() {
			for _, td := range s.FederatesWith {
				out[td] = true
			}
		}
	}
	return out
}

// Holds reports whether a workload has this certificate, and no member has said that its entries changed.
func (c *Cache) Holds(leaf []byte, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		for i := range w.svids {
			if bytes.Equal(w.svids[i].Chain[0], leaf) {
				return w.changedAt.IsZero() && now.Before(w.svids[i].NotAfter)
			}
		}
	}
	return false
}
