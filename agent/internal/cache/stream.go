package cache

import (
	"slices"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// Stream is one open Updates call. gone is owned by Cache.mu.
type Stream struct {
	Attest attestor.Func
	Wake   retry.Signal
	gone   error
}

// Attach adds a stream to a workload that was found; an error says why it is gone.
func (c *Cache) Attach(w *Workload, s *Stream) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.gone != nil {
		return w.gone
	}
	w.streams, w.delivered = append(w.streams, s), true
	// The SVID is due for renewal, and its timer fired while no caller was connected. It is served only because no
	// member was reachable, so it must be renewed as soon as one is.
	if now := c.cfg.Clock.Now(); w.flight == nil && w.live(now) && w.needsRenewal(now) {
		if at := c.retryAt(w, now); at.Before(w.due) {
			c.schedule(w, at)
		}
	}
	c.streams++
	return nil
}

// Detach removes a stream from its workload.
func (c *Cache) Detach(w *Workload, s *Stream) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := slices.Index(w.streams, s); i >= 0 {
		w.streams = slices.Delete(w.streams, i, i+1)
		if w.gone == nil {
			c.countDetached(w.svids) // the caller may keep using its SVIDs after it disconnects
		}
		if len(w.streams) == 0 {
			w.streams = nil
		}
		c.streams--
	}
}

// StreamsOf returns the workload's open streams.
func (c *Cache) StreamsOf(w *Workload) []*Stream {
	c.mu.Lock()
	defer c.mu.Unlock()
	var out []*Stream
	for _, s := range w.streams {
		if s.gone == nil {
			out = append(out, s)
		}
	}
	return out
}

// EndStream ends one stream whose caller no longer attests as the same workload.
func (c *Cache) EndStream(s *Stream, why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.gone = why
	s.Wake.Notify()
}

// EndStreams ends every open call when the agent stops. It leaves the state dir unchanged.
func (c *Cache) EndStreams(why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		for _, s := range w.streams {
			s.gone = why
			s.Wake.Notify()
		}
	}
}

// Current returns the workload's current update. The pointer stays the same until something changes. s may be nil.
func (c *Cache) Current(w *Workload, s *Stream, t *trust.Bundles) (*identity.Update, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.gone != nil {
		return nil, w.gone
	}
	if s != nil && s.gone != nil {
		return nil, s.gone
	}
	// An SVID that has expired in an outage keeps its federations, because a missing bundle means that one has ended.
	bundles := t.ServedTo(w.watchedSVIDs(), c.cfg.Clock.Now())
	if w.update != nil && len(bundles) == len(w.update.Bundles) {
		same := true
		for td, b := range bundles {
			same = same && w.update.Bundles[td] == b
		}
		if same {
			return w.update, nil
		}
	}
	w.update = &identity.Update{SVIDs: w.svids, Bundles: bundles}
	return w.update, nil
}

// wakeStreams wakes the workload's streams.
func (c *Cache) wakeStreams(w *Workload) {
	for _, s := range w.streams {
		s.Wake.Notify()
	}
}

// BundlesChanged wakes every stream.
func (c *Cache) BundlesChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		c.wakeStreams(w)
	}
}
