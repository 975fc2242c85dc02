package push

import "time"

// A controller that edits thousands of entries does not go node by node. If each edit were told at once, it would cost
// a message, a request and an audit write of its own, and that work would slow down the edits. So minor changes gather
// during such a flood, and each agent then asks for few batches.

const (
	// floodEdits within one floodPeriod begin a flood. It ends with the first period that has fewer.
	floodEdits  = 50
	floodPeriod = 250 * time.Millisecond
	// maxGather is how long a minor change waits for the end of a flood.
	maxGather = 30 * time.Second
)

// flood knows whether entries are being edited in bulk. hub.mu guards it.
type flood struct {
	edits    int  // in this period
	counting bool // a timer ends the period
	on       bool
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

func (h *hub) endPeriod() {
	h.mu.Lock()
	defer h.mu.Unlock()
	f := &h.flood
	f.on, f.edits = f.edits >= floodEdits, 0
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
