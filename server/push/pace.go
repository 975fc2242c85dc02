package push

import (
	"container/list"
	"hash/maphash"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// An agent that is told of a change asks at once, and ends the workload's streams if it gets no answer within ten
// seconds. A change that concerns more workloads than a member signs in that time would so take their identities. The
// hub therefore tells only some hundred at a time, and the next ones as those come back with new SVIDs. Its pace thus
// follows what the member and the agents achieve. The loss of an entry does not wait. After a taint, agents
// wait in the same line: see taint.go.

const (
	// maxTold is how many workloads may have been told and not be back. An agent's turn may exceed it.
	maxTold = 512
	// maxToldOfOne is the same for one stream, so that an agent that does not come back holds up nobody else.
	maxToldOfOne = 2 * identity.MaxBatch
	// toldFor is how long a workload that does not come back counts.
	toldFor = 5 * time.Second
)

// urgency says how the entries that match a workload differ from those that it holds.
type urgency int

const (
	upToDate  urgency = iota
	minor             // its entries give the same names and rights as before, such as with another lifetime
	routine           // it keeps all that it has, as far as the hub knows
	pressing          // it has no identity yet, or an entry now gives other names or rights
	withdrawn         // an entry that it holds no longer matches
)

// line holds the streams with workloads to be told. Any agent or sidecar can claim pressing workloads without end, so
// there is a list for each urgency, in order of arrival, and the lists take turns. hub.mu guards it.
type line struct {
	lists [pressing + 1]list.List // of *Session
	went  urgency                 // the list that had the last turn
	told  int
}

func (l *line) len() int {
	return l.lists[minor].Len() + l.lists[routine].Len() + l.lists[pressing].Len()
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
	in      urgency // upToDate: it is not in line
	element *list.Element
	untold  [pressing + 1]map[*watch]struct{}
	told    int
	taint   taintTurn
}

// digest is equal for entries that give the same names and rights, and never 0. A collision would only delay a
// notification. A hint counts as a name, because programs choose their identity by it.
func (h *hub) digest(e *identity.Entry) uint64 {
	var d maphash.Hash
	d.SetSeed(h.seed)
	maphash.WriteComparable(&d, [...]int64{e.ExpiresAt.UnixNano(), e.PowerSince.UnixNano()})
	if e.Powerful() { // an admin's SVID has no role once either has changed
		maphash.WriteComparable(&d, [...]uint64{e.Generation, e.PowerGeneration})
	}
	maphash.WriteComparable(&d, [...]bool{e.Admin, e.Downstream, e.JWTUnique})
	single := []string{e.SPIFFEID, e.CommonName, e.Hint, string(e.AdminRole), e.KeepDefault}
	for _, list := range [][]string{single, e.DNSNames, e.IPAddresses, e.FederatesWith, e.JWTClaims} {
		for _, s := range list {
			d.WriteString(s)
			d.WriteByte(0)
		}
		d.WriteByte(1)
	}
	return d.Sum64() | 1
}

// announce tells a workload's agent of a change, or puts it in line for the next tellNext. The caller holds mu.
func (h *hub) announce(w *watch, how urgency) {
	p := &w.session.place
	if how == upToDate {
		return
	}
	if how == withdrawn || w.told != nil { // the latter is asking already
		w.session.notifyChanged(w.handle)
		p.remove(w)
		return
	}
	p.remove(w)
	if p.untold[how] == nil {
		p.untold[how] = map[*watch]struct{}{}
	}
	p.untold[how][w] = struct{}{}
	if how != minor || !h.flood.gather(w.session) {
		h.lineUp(w.session)
	}
}

func (p *place) remove(w *watch) {
	for _, set := range p.untold {
		delete(set, w)
	}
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
		var handles []uint64
		for _, set := range slices.Backward(s.place.untold[:]) {
			for w := range set {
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
				handles = append(handles, w.handle)
			}
		}
		if len(handles) > 0 {
			s.notifyChanged(handles...)
		}
	}
}

// proceed is tellNext for a caller without the lock.
func (h *hub) proceed() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.tellNext()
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
