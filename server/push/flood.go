package push

import "time"

// A controller that edits thousands of entries does not go node by node. If each edit were told at once, it would cost
// a message, a request and an audit write of its own, and that work would slow down the edits. So minor changes gather
// during such a flood, and each agent then asks for few batches.
//
// A flood outlasts a short pause, such as for a snapshot. Otherwise every agent would ask at each pause, and those
// requests would prolong it. Edits that stay slow do end the flood, because the members may be short of CPU, and
// gathering would then give them more requests at once than they can answer in time.

const (
	// floodEdits within one floodPeriod begin a flood, and lastingEdits in each period keep it going.
	floodEdits   = 50
	lastingEdits = floodEdits / 2
	floodPeriod  = 250 * time.Millisecond
	// Each period with floodEdits adds reserveStep to a reserve, which makes up for the edits that later periods lack.
	// So the changes of a short flood hardly wait. maxReserve lasts for a pause of three seconds.
	reserveStep = 3
	maxReserve  = 12 * lastingEdits
	// maxGather is how long a minor change waits for the end of a flood.
	maxGather = 30 * time.Second
)

// flood knows whether entries are being edited in bulk. hub.mu guards it.
type flood struct {
	edits    int  // in this period
	counting bool // a timer ends the period
	on       bool
	reserve  int
	waiting  map[*Session]struct{} // that were not put in line
	since    time.Time             // when the first of them began to wait
}

// countEdit notes that an entry was replaced. The caller holds mu.
func (h *hub) countEdit() {
	f := &h.flood
	f.edits++
	if f.on = f.on || f.edits >= floodEdits; !f.counting {
		f.counting = true
		time.AfterFunc(floodPeriod, h.endPeriod)
	}
}

// gather reports whether a stream's minor change is to wait. If so, endPeriod puts the stream in line.
func (f *flood) gather(s *Session) bool {
	if !f.on {
		return false
	}
	if f.waiting == nil {
		f.waiting, f.since = map[*Session]struct{}{}, time.Now()
	}
	f.waiting[s] = struct{}{}
	return true
}

// judgePeriod decides whether the flood goes on after the period that has just ended.
func (f *flood) judgePeriod() {
	if f.edits >= floodEdits {
		f.reserve = min(f.reserve+reserveStep, maxReserve)
	} else if f.edits < lastingEdits {
		f.reserve = max(f.reserve-(lastingEdits-f.edits), 0)
	}

	f.on, f.edits = f.reserve > 0, 0
}

func (h *hub) endPeriod() {
	h.mu.Lock()
	defer h.mu.Unlock()
	f := &h.flood
	f.judgePeriod()
	if f.counting = f.on; f.counting {
		time.AfterFunc(floodPeriod, h.endPeriod)
	}
	if f.on && time.Since(f.since) < maxGather-floodPeriod {
		return
	}
	for s := range f.waiting {
		h.lineUp(s)
	}
	f.waiting = nil
	h.tellNext()
}
