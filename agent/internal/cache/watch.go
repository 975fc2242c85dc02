package cache

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api/errcode"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// Selectors holds a workload's selectors in one string, which takes half the memory of a slice. No selector has a
// control character.
type Selectors string

// PackSelectors joins selectors into one string.
func PackSelectors(all []string) Selectors { return Selectors(strings.Join(all, "\x00")) }

func (l Selectors) unpack() []string {
	if l == "" {
		return nil
	}
	return strings.Split(string(l), "\x00")
}

// SelectorsOf returns a workload's selectors as the member accepted them, or none.
func (c *Cache) SelectorsOf(key string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w := c.byKey[key]; w != nil {
		return w.selectors.unpack()
	}
	return nil
}

// watch notes that the member is to be told about a change of the workload's selectors or entries, or about its end.
func (c *Cache) watch(w *Workload) {
	weight := 0
	if w.watched() {
		weight = weigh(w.selectors, w.watchedSVIDs())
	}
	c.load, w.weight = c.loadWith(w.weight, weight), weight
	c.unwatched[w.handle] = struct{}{}
	c.watchWake.Notify()
}

// watched reports whether a member is to say when the workload's entries change.
func (w *Workload) watched() bool {
	return w.gone == nil && (len(w.svids) > 0 || w.Refusal != nil && w.Refusal.watched)
}

// WatchAll marks all workloads to be reported to a new member.
func (c *Cache) WatchAll(w retry.Signal) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.watchWake = w
	c.unwatched = make(map[uint64]struct{}, len(c.byHandle))
	for h, w := range c.byHandle {
		if w.reported = 0; w.watched() {
			c.unwatched[h] = struct{}{}
		}
	}
	w.Notify()
}

// maxWatchWeight ends a message, whose size a member limits to 4 MiB.
const maxWatchWeight = 1 << 20

// TakeWatch removes and returns up to n handles to report to the member; nil: none. What frees room at the member goes
// before what takes room, so that the member never holds more than the cache.
func (c *Cache) TakeWatch(n int) *nodev1.Watch {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.unwatched)+len(c.deferred) == 0 {
		return nil
	}
	out, weight := &nodev1.Watch{Deferred: slices.Collect(maps.Keys(c.deferred))}, 0
	clear(c.deferred)
	for _, mayGrow := range []bool{false, true} {
		for h := range c.unwatched {
			if len(out.Set)+len(out.Unset) == n || weight >= maxWatchWeight {
				return out
			}
			switch w := c.byHandle[h]; {
			case w == nil || !w.watched():
				out.Unset = append(out.Unset, h)
			case w.weight <= w.reported || mayGrow:
				out.Set, weight, w.reported = append(out.Set, w.toWire()), weight+w.weight, w.weight
			default:
				continue
			}
			delete(c.unwatched, h)
		}
	}
	return out
}

// watchedSVIDs returns the SVIDs whose entries the member is told of.
func (w *Workload) watchedSVIDs() []identity.X509SVID {
	if w.beforeExpiry != nil {
		return w.beforeExpiry
	}
	return w.svids
}

func (w *Workload) toWire() *nodev1.Watch_Workload {
	svids := w.watchedSVIDs()
	entries := make([]*nodev1.Watch_EntryRef, len(svids))
	for i := range svids {
		s := &svids[i]
		entries[i] = &nodev1.Watch_EntryRef{Id: s.EntryID, Revision: s.EntryRevision, Digest: s.EntryDigest}
		entries[i].NotAfter = s.NotAfter.Unix()
		entries[i].Expired = w.beforeExpiry != nil && !w.holdsEntry(s.EntryID)
	}
	return &nodev1.Watch_Workload{Handle: w.handle, Selectors: w.selectors.unpack(), Entries: entries}
}

// EntriesChanged handles a member's report that these workloads' entries changed at revision. A workload without a
// connected caller has no evidence for a new request, so it is dropped until a caller returns.
func (c *Cache) EntriesChanged(handles []uint64, revision uint64, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		w := c.byHandle[h]
		if w == nil || revision < w.revisionOfRights() { // the member lags behind the workload's state
			continue
		}
		w.notices++
		c.change(w, revision, now)
	}
}

// change has a workload ask again at once, and keeps its SVIDs from new callers.
func (c *Cache) change(w *Workload, revision uint64, now time.Time) {
	c.newEpoch(w)
	if len(w.streams) == 0 && w.flight == nil {
		c.recordEnd(w.key, revision)
		c.drop(w, fmt.Errorf("%w: the workload's registration entries have changed. Request the SVID again",
			identity.ErrUnavailable))
		return
	}
	w.minRevision = max(w.minRevision, revision)
	if w.changedAt.IsZero() {
		w.changedAt = now
	}
	c.dropSnapshot(w) // a restart must not restore the old SVIDs either
	c.schedule(w, now)
}

// AllChanged is EntriesChanged for every workload, and has all their SVIDs replaced.
func (c *Cache) AllChanged(revision uint64, now time.Time) {
	c.mu.Lock()
	handles := slices.Collect(maps.Keys(c.byHandle))
	for _, w := range c.byHandle {
		w.keepNone()
	}
	c.mu.Unlock()
	c.EntriesChanged(handles, revision, now)
}

// PodsGone handles a member's report that these workloads' pods are gone.
func (c *Cache) PodsGone(handles []uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		if w := c.byHandle[h]; w != nil {
			gone := fmt.Errorf("%w: the workload's pod is gone", identity.ErrDenied)
			c.drop(w, errcode.Mark(gone, errcode.ErrDecided))
		}
	}
}

// Unconfirmed reports whether one of the workloads still awaits the response to a change reported at or before since.
func (c *Cache) Unconfirmed(handles []uint64, since time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.ContainsFunc(handles, func(h uint64) bool {
		w := c.byHandle[h]
		return w != nil && w.flight != nil && !w.changedAt.IsZero() && !w.changedAt.After(since)
	})
}

// Leaves returns one certificate of each workload that has any, by its handle.
func (c *Cache) Leaves() map[uint64][]byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	leaves := make(map[uint64][]byte, len(c.byHandle))
	for h, w := range c.byHandle {
		if len(w.svids) > 0 {
			leaves[h] = w.svids[0].Chain[0]
		}
	}
	return leaves
}
