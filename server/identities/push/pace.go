package push

import (
	"container/list"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// An agent that is told of a change asks at once. Unless the change is harmless, it ends the workload's streams if it
// gets no answer within ten seconds. A change that concerns more workloads than a member signs in that time would take
// their identities. The hub therefore tells only some hundred at a time, and the next ones as those come back with new
// SVIDs. Its pace thus follows what the member and the agents achieve. The loss of an entry does not wait. An
// agent that drops only the ended SVIDs asks for nothing, and its next report puts the workload in line if anything
// else has changed. After a taint, agents wait in the same line: see taint.go.

const (
	// maxTold is how many workloads may have been told and not be back. An agent's turn may exceed it.
	maxTold = 512
	// maxToldOfOne is the same for one stream, so that an agent that does not come back holds up nobody else.
	maxToldOfOne = 2 * identity.MaxBatch
	// toldFor is how long a workload that does not come back counts.
	toldFor = 5 * time.Second
)

// line holds the streams with workloads to be told. Any agent or sidecar can claim pressing workloads without end, so
// there is a list for each priority, in order of arrival, and the lists take turns. hub.mu guards it.
type line struct {
	lists [pressing + 1]list.List // of *Session
	went  priority                // the list that had the last turn
	told  int
}

func (l *line) len() int {
	return l.lists[minor].Len() + l.lists[prompt].Len() + l.lists[routine].Len() + l.lists[pressing].Len()
}

// next returns the stream whose turn has come. The line must not be empty.
func (l *line) next() *Session {
	for {
		if l.went--; l.went < minor {
			l.went = pressing
		}
		if first := l.lists[l.went].Front(); first != nil {
			return first.Value.(*Session)
		}
	}
}

// place is a stream's part in the line. hub.mu guards it.
type place struct {
	in      priority // upToDate: it is not in line
	element *list.Element
	untold  [pressing + 1]map[*watch]bool // whether the change is strict
	told    int
	taint   taintTurn
}

// announce tells a workload's agent of a change, or puts it in line for the next tellNext. The caller holds mu.
func (h *hub) announce(w *watch, v verdict) {
	p := &w.session.place
	if v.priority == upToDate {
		return
	}

	v = v.and(p.remove(w))                        // a harmless change must not replace a stricter one that still waits
	if v.priority == immediate || w.told != nil { // the latter is asking already
		w.session.notifyChanged(map[uint64]verdict{w.handle: v})
		return
	}

	if p.untold[v.priority] == nil {
		p.untold[v.priority] = map[*watch]bool{}
	}
	p.untold[v.priority][w] = v.strict
	if v.priority != minor || !h.flood.gather(w.session) {
		h.lineUp(w.session)
	}
}

// remove forgets the change that a workload was to be told of, and returns the verdict on it.
func (p *place) remove(w *watch) verdict {
	for in, set := range p.untold {
		if strict, ok := set[w]; ok {
			delete(set, w)
			return verdict{priority: priority(in), strict: strict}
		}
	}
	return verdict{}
}

// lineUp puts a stream in line if it has workloads to be told and room for them.
func (h *hub) lineUp(s *Session) {
	p := &s.place
	for to := pressing; to > p.in && p.told < maxToldOfOne; to-- {
		if len(p.untold[to]) > 0 || to == minor && p.taint.waits() {
			h.line.remove(p)
			p.in, p.element = to, h.line.lists[to].PushBack(s)
		}
	}
}

// remove takes a stream out of the line.
func (l *line) remove(p *place) {
	if p.in != upToDate {
		l.lists[p.in].Remove(p.element)
		p.in, p.element = upToDate, nil
	}
}

// tellNext tells the streams at the front of the line, each of all its workloads at once, which makes one batch of
// them. The caller holds mu.
func (h *hub) tellNext() {
	for h.line.told < maxTold && h.line.len() > 0 {
		s := h.line.next()
		h.line.remove(&s.place)
		h.beginTurn(s)
		told := map[uint64]verdict{}
		for _, set := range slices.Backward(s.place.untold[:]) {
			for w, strict := range set {
				if s.place.told >= maxToldOfOne {
					break
				}
				delete(set, w)
				s.place.told++
				h.line.told++
				w.told = time.AfterFunc(toldFor, func() {
					h.mu.Lock()
					defer h.mu.Unlock()
					h.cameBack(w)
					h.tellNext()
				})
				told[w.handle] = verdict{strict: strict}
			}
		}
		if len(told) > 0 {
			s.notifyChanged(told)
		}
	}
}

// proceed is tellNext for a caller without the lock.
func (h *hub) proceed() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.tellNext()
}

// stopWaitingFor is cameBack for a workload that will not ask until its next caller comes. The caller calls proceed.
func (h *hub) stopWaitingFor(s *Session, handle uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if w := s.watches[handle]; w != nil {
		h.cameBack(w)
	}
}

// cameBack stops counting a workload that was told. The caller holds mu, and calls tellNext.
func (h *hub) cameBack(w *watch) {
	if w.told == nil {
		return
	}
	w.told.Stop()
	w.told = nil
	w.session.place.told--
	h.line.told--
	h.lineUp(w.session)
}
