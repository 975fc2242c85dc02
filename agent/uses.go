package agent

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/agent/pace"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// maxUses is how many authorities an agent may report. An agent with more reports none, and a rotation waits for it.
const maxUses = 64

// usesEvery is how often the agent reports the falling number of SVIDs under a retiring authority.
const usesEvery = 250 * time.Millisecond

// uses counts the SVIDs that the agent has handed out, by X.509 authority. A rotation revokes the old authority once no
// agent uses it, so an undercount here makes handshakes fail. cache.mu guards it.
type uses struct {
	held     map[string]int       // SVIDs in the cache: replaced when they are renewed
	detached map[string]time.Time // the latest expiry among SVIDs whose callers receive no updates
	ending   map[string]identity.Ending
	changed  map[*workload]struct{} // that have no file because their entries or their key changed
	since    time.Time              // SVIDs handed out before this are unknown; zero: all are known
	dirty    bool
	timer    bool // a pending timer will set dirty
}

func (u *uses) init() {
	u.held, u.detached, u.ending = map[string]int{}, map[string]time.Time{}, map[string]identity.Ending{}
	u.changed = map[*workload]struct{}{}
}

// replace replaces a workload's SVIDs. The old ones stop counting if every caller receives the new ones.
func (c *cache) replace(w *workload, svids []identity.X509SVID) {
	c.count(w.svids, -1)
	if len(w.streams) == 0 && w.handed {
		c.countDetached(w.svids)
	}
	w.svids, w.handed = svids, len(w.streams) > 0
	c.count(svids, 1)
}

func (c *cache) count(svids []identity.X509SVID, n int) {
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
			time.AfterFunc(usesEvery, func() {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.uses.timer = false
				c.reportUses()
			})
		}
	}
}

// countDetached records SVIDs that a caller may keep using without receiving their replacements.
func (c *cache) countDetached(svids []identity.X509SVID) {
	for i := range svids {
		s := &svids[i]
		if s.NotAfter.After(c.uses.detached[s.Authority]) {
			c.uses.detached[s.Authority] = s.NotAfter
			if c.persist {
				c.unsaved.uses = true
				c.saveWake.Notify()
			}
			if _, ends := c.uses.ending[s.Authority]; ends {
				c.reportUses()
			}
		}
	}
}

// reportUses makes the session report the uses to the member.
func (c *cache) reportUses() {
	c.uses.dirty = true
	c.watchWake.Notify()
}

// ownChanged is called when the agent's own SVID is another one.
func (c *cache) ownChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reportUses()
}

// takeUses reports whether the member is to be told of changes.
func (c *cache) takeUses() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	dirty := c.uses.dirty
	c.uses.dirty = false
	return dirty
}

// listUses returns the live SVIDs by authority, including the agent's own, and the time since which the list is
// complete.
func (c *cache) listUses(own *ownSVID, now time.Time) (uses []*nodev1.Ack_Use, since time.Time) {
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
		use(own.authority).Svids++
	}
	out := make([]*nodev1.Ack_Use, 0, len(by))
	for _, u := range by {
		out = append(out, u)
	}
	slices.SortFunc(out, func(a, b *nodev1.Ack_Use) int { return cmp.Compare(a.Authority, b.Authority) })
	return out, c.uses.since
}

// detachedUses returns the uses that no other state file records.
func (c *cache) detachedUses(now time.Time) map[string]time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.uses.detached, func(_ string, until time.Time) bool { return now.After(until) })
	out := maps.Clone(c.uses.detached)
	for w := range c.uses.changed {
		addUses(out, w.svids)
	}
	return out
}

// unfile has a workload's file removed while its callers keep their SVIDs. The file of uses takes over first.
func (c *cache) unfile(w *workload) {
	if c.save(w.key); c.persist {
		c.uses.changed[w], c.unsaved.uses = struct{}{}, true
	}
}

// forgetChanged ends the uses of changed workloads that are gone or have a file again, and reports whether there were
// any. The persister calls it after a pass.
func (c *cache) forgetChanged() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	before := len(c.uses.changed)
	maps.DeleteFunc(c.uses.changed, func(w *workload, _ struct{}) bool {
		_, unsaved := c.unsaved.keys[w.key]
		return w.gone != nil || w.changedAt.IsZero() && !unsaved
	})
	return len(c.uses.changed) < before
}

// takeUnsavedUses reports whether the file of uses lacks something, which the caller then writes.
func (c *cache) takeUnsavedUses() (unsaved bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	unsaved, c.unsaved.uses = c.unsaved.uses, false
	return unsaved
}

// addUses records the latest expiry under each authority.
func addUses(uses map[string]time.Time, svids []identity.X509SVID) {
	for i := range svids {
		if s := &svids[i]; s.NotAfter.After(uses[s.Authority]) {
			uses[s.Authority] = s.NotAfter
		}
	}
}

// restoreUses loads the uses of an earlier process. If they are lost, the agent reports since when its list is
// complete. bare means that there is no other state, so a missing file means a first start.
func (a *Agent) restoreUses(now time.Time, bare bool) error {
	data, err := readState(a.state.uses(), maxStateFile)
	if err == nil && data == nil {
		if bare {
			return nil
		}
		err = fmt.Errorf("%w: it is not there: an older version ran before, or it could not be written",
			identity.ErrInvalid)
	}
	var detached map[string]time.Time
	if err == nil {
		detached, err = parseUses(data)
	}
	if err != nil || bare {
		a.cache.markUsesUnknown(now)
	}
	a.cache.mu.Lock()
	defer a.cache.mu.Unlock()
	maps.Copy(a.cache.uses.detached, detached)
	return err
}

// markUsesUnknown records that the SVIDs handed out before now are unknown.
func (c *cache) markUsesUnknown(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uses.since = now
}

// usesUnknown reports whether an unknown SVID from before uses.since may still be live.
func (c *cache) usesUnknown(now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.uses.since.IsZero() && now.Before(c.uses.since.Add(identity.MaxX509TTL))
}

// distrustCheck decides which SVIDs a trust no longer accepts. It caches the result for each shared chain.
type distrustCheck struct {
	t     *trust
	now   time.Time
	known map[*byte]bool
}

// distrusted reports whether an SVID must be replaced, because its authority is tainted or its chain no longer leads to
// the bundle. That also applies to one that was valid on arrival but is not now, because a clock was wrong.
func (g *distrustCheck) distrusted(s *identity.X509SVID) bool {
	if g.t.ending[s.Authority].Tainted || ahead(s.NotBefore, g.now) || !g.now.Before(s.NotAfter) {
		return true
	}
	if len(s.Chain) < 2 || len(s.Chain[1]) == 0 {
		return false
	}
	key := &s.Chain[1][0]
	broken, ok := g.known[key]
	if !ok {
		_, err := g.t.issuer(s.Chain[1:], verifyTime(s.NotBefore, g.now))
		broken = err != nil
		g.known[key] = broken
	}
	return broken
}

func (g *distrustCheck) anyDistrusted(svids []identity.X509SVID) (up bool, within time.Duration) {
	for i := range svids {
		if g.distrusted(&svids[i]) {
			up, within = true, max(within, g.t.ending[svids[i].Authority].Spread)
		}
	}
	return up, within
}

// replaceDistrusted renews every SVID that the bundle no longer trusts. It spreads the renewals over the period that
// the bundle names, so that thousands do not arrive at once. A workload without a stream is dropped, and its next
// caller makes a new request.
func (c *cache) replaceDistrusted(t *trust, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uses.ending = t.ending
	c.reportUses()
	g := &distrustCheck{t: t, now: now, known: map[*byte]bool{}}
	diary := pace.Diary{Seats: identity.MaxBatch}
	for _, w := range c.byKey {
		up, within := g.anyDistrusted(w.svids)
		if !up {
			continue
		}
		// no renewal: earlier callers may keep using it, and new ones make a request
		if len(w.streams) == 0 && w.flight == nil {
			c.drop(w, fmt.Errorf("%w: the authority that signed it was given up: ask again", identity.ErrUnavailable))
			continue
		}
		at := now
		if len(w.streams) > 0 {
			at = diary.Book(now, now, within)
		}
		if at.Before(w.renewAt) {
			w.renewAt = at
		}
		if len(w.streams) > 0 && at.Before(w.due) { // also if it was tried before, when no member could be asked
			c.schedule(w, at)
		}
	}
}
