package agent

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// restore loads the intact and still valid state of an earlier process. It verifies that state like a member's
// response. It runs before anything else.
func (a *Agent) restore(now time.Time) {
	ignore := a.ignoreFile
	data, err := readState(a.state.trust(), maxStateFile)
	if usesErr := a.restoreUses(now, data == nil && err == nil); usesErr != nil {
		ignore(a.state.uses(), usesErr)
	}
	if data == nil {
		if err != nil {
			ignore(a.state.trust(), err)
			a.cache.markUsesUnknown(now)
		}
		return // without a bundle nothing else can be checked
	}
	t, anchor, members, err := parseTrust(data)
	if err == nil && anchor != a.anchor() && !a.vouched(t) {
		err = fmt.Errorf("%w: the configured pin or bundle is not the one that it started from, "+
			"and does not vouch for it: the agent starts anew", identity.ErrInvalid)
	}
	if err == nil && !a.cfg.TrustDomain.IsZero() && t.td != a.cfg.TrustDomain {
		err = fmt.Errorf("%w: it is of trust domain %q, the agent is configured for %q",
			identity.ErrInvalid, t.td, a.cfg.TrustDomain)
	}
	if err != nil {
		ignore(a.state.trust(), err)
		a.cache.markUsesUnknown(now)
		return
	}
	a.trust.Store(t)
	a.setMembers(members)
	if data, err = readState(a.state.own(), maxStateFile); data != nil {
		var o *ownSVID
		if o, err = parseOwn(data, t, now); err == nil {
			a.own.Store(o)
			a.log.Info("agent has an SVID from before its restart", "id", o.id, "expires", o.notAfter)
		}
		clear(data)
	}
	if err != nil {
		ignore(a.state.own(), err)
	}
	paths, torn, err := a.state.files()
	for _, path := range torn { // nobody writes yet
		err = errors.Join(err, os.Remove(path))
	}
	if err != nil {
		ignore(a.state.path, err)
		a.cache.markUsesUnknown(now)
	}
	if len(paths) > maxRestored {
		a.cache.markUsesUnknown(now)
		a.log.Warn("restoring a part of the agent's state", "files", len(paths), "limit", maxRestored)
		paths = paths[:maxRestored]
	}
	var g errgroup.Group
	g.SetLimit(runtime.GOMAXPROCS(0))
	for _, path := range paths {
		g.Go(func() error {
			if err := a.restoreWorkload(path, t, now); err != nil {
				if info, err := os.Stat(path); err != nil || now.Sub(info.ModTime()) < identity.MaxX509TTL {
					a.cache.markUsesUnknown(now) // a workload may still use that SVID
				}
				a.notRestored(path, err)
			}
			return nil
		})
	}
	g.Wait()
	if n, _ := a.cache.counts(); n > 0 {
		a.log.Info("restored identities from before the restart", "workloads", n)
	}
}

func (a *Agent) ignoreFile(path string, err error) {
	a.log.Warn("ignoring a file of the agent's state", "path", path, "error", err)
}

// anchor identifies the configured trust anchors. While they stay the same, the newest bundle overrides them, because
// their authority may have been rotated out long ago.
func (a *Agent) anchor() string {
	ders := a.published()
	if a.cfg.Bundle != nil {
		ders = append(ders, a.cfg.Bundle.X509...)
	} else if a.cfg.Roots == nil {
		return a.cfg.Pin
	}
	h := sha256.New()
	for _, der := range ders {
		fmt.Fprintf(h, "%d:%s", len(der), der)
	}
	return a.cfg.Pin + " " + hex.EncodeToString(h.Sum(nil))
}

// published returns the authorities that Roots reads now. If that fails it returns nil, which vouches for nothing.
func (a *Agent) published() [][]byte {
	if a.cfg.Roots == nil {
		return nil
	}
	ders, err := a.cfg.Roots()
	if err != nil {
		return nil
	}
	return slices.Clone(ders)
}

// vouched reports whether the configured trust anchors vouch for a bundle.
func (a *Agent) vouched(t *trust) bool {
	if a.cfg.Bundle != nil && sharesAuthority(a.cfg.Bundle, t.own) {
		return true
	}
	if sharesAuthority(&identity.Bundle{X509: a.published()}, t.own) {
		return true
	}
	certs, err := parseChain(t.own.X509)
	if err != nil || a.cfg.Pin == "" {
		return false
	}
	_, err = pinnedRoot(certs, a.cfg.Pin, wall())
	return err == nil
}

func (a *Agent) restoreWorkload(path string, t *trust, now time.Time) error {
	data, err := durable.ReadPrivateFile(path, maxStateSVID)
	if err != nil {
		return err
	}
	defer clear(data)
	w, err := parseWorkload(data, t, now)
	if err != nil {
		return err
	}
	if a.state.svid(w.key) != path {
		return fmt.Errorf("%w: it is not under the name of its workload", identity.ErrInvalid)
	}
	for i := range w.svids {
		chain := w.svids[i].Chain
		w.svids[i].Chain = append(chain[:1:1], a.cache.intern(chain[1:])...)
	}
	for i := range w.svids {
		a.link.recordRevision(w.svids[i].EntryRevision, t.own.Sequence)
	}
	a.cache.restore(w, now)
	return nil
}

// restore puts a workload in place, unless it has another SVID by now, or a member has said that it has none.
func (c *cache) restore(s *savedWorkload, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.past[s.key] > 0 {
		c.save(s.key) // this removes its file
		return
	}
	w := c.byKey[s.key]
	if w == nil {
		w = c.add(s.key)
	} else if len(w.svids) > 0 {
		return
	}
	c.replace(w, s.svids)
	c.watch(w.handle)
	c.countDetached(w.svids) // earlier callers may not reconnect
	w.selectors, w.filed = packSelectors(s.selectors), true
	for i := range w.svids {
		at := renewRestored(w.svids[i].NotBefore, w.svids[i].NotAfter, now)
		if w.renewAt.IsZero() || at.Before(w.renewAt) {
			w.renewAt = at
		}
	}
	c.schedule(w, w.renewAt)
}

// save notes that a workload's file is to be written, or removed. The caller holds mu.
func (c *cache) save(key string) {
	if c.persist {
		c.unsaved.keys[key] = struct{}{}
		c.saveWake.Notify()
	}
}

func (c *cache) markOwn() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unsaved.own = true
	c.saveWake.Notify()
}

func (c *cache) markTrust() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unsaved.bundles = true
	c.saveWake.Notify()
}

// unsaved lists the changes that are not in the state dir yet.
type unsaved struct {
	keys               map[string]struct{} // of workloads
	own, bundles, uses bool
}

// takeUnsaved returns what changed since the last call.
func (c *cache) takeUnsaved() unsaved {
	c.mu.Lock()
	defer c.mu.Unlock()
	u := c.unsaved
	c.unsaved = unsaved{keys: map[string]struct{}{}}
	return u
}

// saved returns the state of a workload that a restart should find, or nil. first says that no restart could
// have found it so far.
func (c *cache) saved(key string, now time.Time) (_ *savedWorkload, first bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.byKey[key]
	if w == nil || !w.live(now) {
		return nil, false
	}
	first, w.filed = !w.filed, true
	return &savedWorkload{key: w.key, selectors: w.selectors.unpack(), svids: w.svids}, first
}
