package cache

import (
	"time"

	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/identity"
)

// Snapshot is what the state dir holds of one workload.
type Snapshot struct {
	Key       string
	Selectors []string
	// SVIDs includes those after the first that have expired. They are never served, but the member must hear of their
	// entries: see Workload.beforeExpiry.
	SVIDs []identity.X509SVID
}

// Served returns the SVIDs without the expired ones. The first always stays, because its expiry ends the workload.
func (s *Snapshot) Served(now time.Time) []identity.X509SVID {
	served := make([]identity.X509SVID, 0, len(s.SVIDs))
	for i := range s.SVIDs {
		if i == 0 || now.Before(s.SVIDs[i].NotAfter) {
			served = append(served, s.SVIDs[i])
		}
	}
	return served
}

// Restore puts a workload in place, unless it has another SVID by now, a member has said that it has none, or there is
// no room.
func (c *Cache) Restore(s *Snapshot, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	served := s.Served(now)
	siblings := siblingsOf(s.SVIDs, served)
	if c.tombstones[s.Key] > 0 || c.anyRevoked(served, now) || c.covers(siblings, now) {
		c.markUnsaved(s.Key) // this removes its file
		return
	}
	w, selectors := c.byKey[s.Key], PackSelectors(s.Selectors)
	if w != nil && len(w.svids) > 0 {
		return
	}
	c.countDetached(served) // earlier callers may not reconnect
	if !c.fits(0, selectors, s.SVIDs) {
		c.markUnsaved(s.Key)
		return
	}
	if w == nil {
		w = c.add(s.Key)
	}
	c.replace(w, served)
	if len(served) < len(s.SVIDs) {
		w.beforeExpiry = s.SVIDs
	}
	w.selectors, w.siblings, w.persisted = selectors, siblings, true
	c.watch(w)
	for i := range w.svids {
		at := clock.RenewRestored(w.svids[i].NotBefore, w.svids[i].NotAfter, now)
		if w.renewAt.IsZero() || at.Before(w.renewAt) {
			w.renewAt = at
		}
	}
	c.schedule(w, w.renewAt)
}

// markUnsaved notes that a workload's file is to be written, or removed. The caller holds mu.
func (c *Cache) markUnsaved(key string) {
	if c.cfg.Persist {
		c.unsavedKeys[key] = struct{}{}
		c.saveWake.Notify()
	}
}

// Unsaved receives a value when TakeUnsaved may have something new.
func (c *Cache) Unsaved() <-chan struct{} { return c.saveWake }

// TakeUnsaved returns the keys of the workloads that changed since the last call, and whether the uses did.
func (c *Cache) TakeUnsaved() (keys map[string]struct{}, uses bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	keys, uses = c.unsavedKeys, c.unsavedUses
	c.unsavedKeys, c.unsavedUses = map[string]struct{}{}, false
	return keys, uses
}

// Snapshot returns the state of a workload that a restart should find, or nil. first says that no restart could
// have found it so far.
func (c *Cache) Snapshot(key string, now time.Time) (_ *Snapshot, first bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.byKey[key]
	if w == nil || !w.live(now) {
		return nil, false
	}
	first, w.persisted = !w.persisted, true
	return &Snapshot{Key: w.key, Selectors: w.selectors.unpack(), SVIDs: w.watchedSVIDs()}, first
}
