package cache

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/trust"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// UsesEvery is how often the agent reports the falling number of SVIDs under a retiring authority.
const UsesEvery = 250 * time.Millisecond

// uses counts the SVIDs that the agent has handed out, by X.509 authority. A rotation revokes the old authority once no
// agent uses it, so an undercount here makes handshakes fail. Cache.mu guards it.
type uses struct {
	held     map[string]int       // SVIDs in the cache: replaced when they are renewed
	detached map[string]time.Time // the latest expiry among SVIDs whose callers receive no updates
	ending   map[string]identity.Ending
	changed  map[*Workload]struct{} // that have no file because their entries or their key changed
	since    time.Time              // SVIDs handed out before this are unknown; zero: all are known
	dirty    bool
	timer    bool // a pending timer will set dirty
}

func (u *uses) init() {
	u.held, u.detached, u.ending = map[string]int{}, map[string]time.Time{}, map[string]identity.Ending{}
	u.changed = map[*Workload]struct{}{}
}

// replace replaces a workload's SVIDs. The old ones stop counting if every caller receives the new ones.
func (c *Cache) replace(w *Workload, svids []identity.X509SVID) {
	c.count(w.svids, -1)
	if len(w.streams) == 0 && w.delivered {
		c.countDetached(w.svids)
	}
	w.svids, w.facts, w.delivered = svids, nil, len(w.streams) > 0
	w.early, w.beforeExpiry = nil, nil
	w.keepNone()
	c.count(svids, 1)
}

func (c *Cache) count(svids []identity.X509SVID, n int) {
	for i := range svids {
		id := svids[i].Authority
		before := c.uses.held[id]
		c.uses.held[id] = before + n
		if before+n == 0 {
			delete(c.uses.held, id)
		}
		if _, ends := c.uses.ending[id]; before == 0 || before+n == 0 {
			c.reportUses()
		} else if ends && !c.uses.timer {
			c.uses.timer = true
			time.AfterFunc(UsesEvery, func() {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.uses.timer = false
				c.reportUses()
			})
		}
	}
}

// countDetached records SVIDs that a caller may keep using without receiving their replacements.
func (c *Cache) countDetached(svids []identity.X509SVID) {
	for i := range svids {
		s := &svids[i]
		if s.NotAfter.After(c.uses.detached[s.Authority]) {
			c.uses.detached[s.Authority] = s.NotAfter
			if c.cfg.Persist {
				c.unsavedUses = true
				c.saveWake.Notify()
			}
			if _, ends := c.uses.ending[s.Authority]; ends {
				c.reportUses()
			}
		}
	}
}

// reportUses makes the session report the uses to the member.
func (c *Cache) reportUses() {
	c.uses.dirty = true
	c.watchWake.Notify()
}

// OwnChanged is called when the agent's own SVID is another one.
func (c *Cache) OwnChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reportUses()
}

// TakeUses reports whether the member is to be told of changes.
func (c *Cache) TakeUses() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	dirty := c.uses.dirty
	c.uses.dirty = false
	return dirty
}

// ListUses returns the live SVIDs by authority, including the agent's own, and the time since which the list is
// complete.
func (c *Cache) ListUses(own *trust.AgentSVID, now time.Time) (uses []*nodev1.Ack_Use, since time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	by := map[string]*nodev1.Ack_Use{}
	use := func(id string) *nodev1.Ack_Use {
		if by[id] == nil {
			by[id] = &nodev1.Ack_Use{Authority: id}
		}
		return by[id]
	}
	for id, n := range c.uses.held {
		use(id).Svids = uint32(n)
	}
	for id, until := range c.uses.detached {
		if now.After(until) {
			delete(c.uses.detached, id)
			continue
		}
		use(id).Until = timestamppb.New(until)
	}
	if own != nil {
		use(own.Authority).Svids++
	}
	out := slices.Collect(maps.Values(by))
	slices.SortFunc(out, func(a, b *nodev1.Ack_Use) int { return cmp.Compare(a.Authority, b.Authority) })
	return out, c.uses.since
}

// DetachedUses returns the uses that no other state file records.
func (c *Cache) DetachedUses(now time.Time) map[string]time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.uses.detached, func(_ string, until time.Time) bool { return now.After(until) })
	out := maps.Clone(c.uses.detached)
	for w := range c.uses.changed {
		AddUses(out, w.svids)
	}
	return out
}

// dropSnapshot has a workload's file removed while its callers keep their SVIDs. The file of uses takes over first.
func (c *Cache) dropSnapshot(w *Workload) {
	if c.markUnsaved(w.key); c.cfg.Persist {
		c.uses.changed[w], c.unsavedUses = struct{}{}, true
	}
}

// ForgetChanged ends the uses of changed workloads that are gone or have a file again, and reports whether there were
// any. Call it after saving all changes.
func (c *Cache) ForgetChanged() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	before := len(c.uses.changed)
	maps.DeleteFunc(c.uses.changed, func(w *Workload, _ struct{}) bool {
		_, unsaved := c.unsavedKeys[w.key]
		return w.gone != nil || w.changedAt.IsZero() && !unsaved
	})
	return len(c.uses.changed) < before
}

// TakeUnsavedUses reports whether the file of uses lacks something, which the caller then writes.
func (c *Cache) TakeUnsavedUses() (unsaved bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	unsaved, c.unsavedUses = c.unsavedUses, false
	return unsaved
}

// AddUses records the latest expiry under each authority.
func AddUses(uses map[string]time.Time, svids []identity.X509SVID) {
	for i := range svids {
		if s := &svids[i]; s.NotAfter.After(uses[s.Authority]) {
			uses[s.Authority] = s.NotAfter
		}
	}
}

// RestoreUses adds what DetachedUses returned in an earlier process.
func (c *Cache) RestoreUses(detached map[string]time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.Copy(c.uses.detached, detached)
}

// MarkUsesUnknown records that the SVIDs handed out before now are unknown.
func (c *Cache) MarkUsesUnknown(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uses.since = now
}

// UsesUnknown reports whether an unknown SVID from before uses.since may still be live.
func (c *Cache) UsesUnknown(now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.uses.since.IsZero() && now.Before(c.uses.since.Add(identity.MaxX509TTL))
}

// ReplaceDistrusted renews every SVID that the bundle no longer trusts. It spreads the renewals over stretch times
// the period that the bundle names, so that thousands do not arrive at once. A workload without a stream is dropped,
// and its next caller makes a new request.
func (c *Cache) ReplaceDistrusted(t *trust.Bundles, now time.Time, stretch int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uses.ending = t.Ending
	c.reportUses()
	g := t.RecheckAt(now, c.cfg.Compromised)
	diary := batching.Diary{Seats: identity.MaxBatch}
	for _, w := range c.byKey {
		up, within := g.AnyDistrusted(w.svids)
		if !up {
			continue
		}
		w.keepNone()
		w.distrusted = true
		// no renewal: earlier callers may keep using it, and new ones make a request
		if len(w.streams) == 0 && w.flight == nil {
			c.drop(w, fmt.Errorf("%w: the CA that signed this SVID was tainted or revoked. Request a new SVID",
				identity.ErrUnavailable))
			continue
		}
		at := now
		if len(w.streams) > 0 {
			at = diary.Book(now, now, within*time.Duration(stretch))
		}
		w.renewAt = times.Earlier(w.renewAt, at)
		if len(w.streams) > 0 && at.Before(w.due) { // also if it was tried before, when no member could be asked
			c.schedule(w, at)
		}
	}
}
