package push

import "time"

// A controller that edits thousands of entries does not go node by node. If each edit were told at once, it would cost
// a message, a request and an audit write of its own, and that work would slow down the edits. So minor changes gather
// during such a flood, and each agent then asks for few batches.
//
// A flood takes less to go on than to begin. When the gathered changes are told, the agents' requests slow down the
// edits. If that ended the flood, each further edit would be told at once, which would keep the edits too slow to begin
// another.

const (
	// floodEdits within one floodPeriod begin a flood. A period with fewer than busyEdits is part of a pause.
	floodEdits  = 50
	busyEdits   = 5
	floodPeriod = 250 * time.Millisecond
	// A pause ends a flood when it has lasted for maxPause, or for the flood's length divided by pauseShare. So a long
	// flood outlasts a snapshot or an election, and the changes of a short one hardly wait.
	maxPause   = 3 * time.Second
	pauseShare = 8
	// maxGather is how long a minor change waits for the end of a flood.
	maxGather = 30 * time.Second
)

// flood knows whether entries are being edited in bulk. hub.mu guards it.
type flood struct {
	edits    int  // in this period
	counting bool // a timer ends the period
	on       bool
	length   time.Duration         // of the flood, in whole periods
	pause    time.Duration         // since its last busy period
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
	f.length += floodPeriod
	f.pause += floodPeriod
	if f.edits >= busyEdits {
		f.pause = 0
	}
	f.edits = 0

	if !f.on || f.pause >= min(maxPause, (f.length-f.pause)/pauseShare) {
		f.on, f.length, f.pause = false, 0, 0
	}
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
