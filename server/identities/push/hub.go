package push

import (
	"maps"
	"slices"
	"sync"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/entrydigest"
)

// hub tracks which connected agent serves which workload, and finds the workloads that a change affects. An index from
// selectors to workloads makes the cost depend on the affected workloads only. The hub decides nothing: a notified
// agent asks again, with evidence.
type hub struct {
	// matching returns the entries that issuance would use for these selectors; false: unknown for now.
	matching func(sel []identity.Selector) ([]*identity.Entry, bool)
	now      func() time.Time
	steady   func() time.Time // see Config.Steady
	// grantable stands in for matching while a pod's labels are unknown: see issuance.Service.Grantable.
	grantable func(sel []identity.Selector, only []string) ([]*identity.Entry, bool)
	// policiesOf returns the secret policies that name an ID; false: there may be more.
	policiesOf func(id string) ([]*secret.Policy, bool)
	// entry looks up an entry by its ID.
	entry func(id string) (*identity.Entry, bool)
	// hasAgent reports whether an agent is on record.
	hasAgent func(id string) bool
	// podWatch tells which pods have ended.
	podWatch Pods
	// generations holds what kubeClusters returned last, and is guarded by mu.
	kubeClusters func() []identity.KubeCluster
	generations  map[string]uint64
	// blocked holds the workloads for which hasBlockedID was last true, and is guarded by mu.
	hasBlockedID func(sel []identity.Selector) bool
	blocked      watchSet

	mu       sync.Mutex
	sessions map[*Session]struct{}
	byAgent  map[string][]*Session // the oldest first
	postings map[identity.Selector]*posting
	holders  map[string]watchSet // by the ID of an entry that their SVIDs were issued by
	expiries map[string]*expiry  // by the ID of an entry that will expire and is held
	// provisional are the workloads that keep their SVIDs on the strength of entries which they may not hold.
	provisional watchSet
	// gaining are the workloads that keep their SVIDs while they wait for an added one.
	gaining watchSet
	// the steady time at which each disconnected agent left, kept for livesvids.GoneAfter
	seen map[string]departure
	// the last streams of processes that were pushed out by others with the same key, by agent
	displaced map[string][]displaced
	// federating are the streams that get the bundle of a trust domain, see watch.federates
	federating map[string]map[*Session]struct{}
	// see heldsecrets.go
	endedReports   map[string]endedReports
	sweepReportsAt int
	sidecarReports sidecarReports

	sidecars map[string]int // how many sessions are of pods without an agent, by Kubernetes cluster
	line     line
	tainted  []string // every tainted X.509 authority that followTaints has seen
	flood    flood
	provided providedCount
	pods     int   // how many sessions are of pods without an agent
	ended    error // set: no new session
}

// posting is the workloads that have a selector. Each selector's text is kept once, here.
type posting struct {
	sel     identity.Selector
	watches watchSet
}

// watch is one workload that an agent serves. A recently refused workload is a watch that holds no entry.
type watch struct {
	session  *Session
	handle   uint64
	weight   int        // see weigh
	postings []*posting // sorted by selector
	held     []held     // in the order of its SVIDs
	// federates are the trust domains that the matching entries federate with, sorted
	federates []string
	notified  int // consecutive notifications after which the agent still held the wrong entries
	retry     *time.Timer
	told      *time.Timer // while it counts against maxTold
}

// held is an entry, at a revision, that a workload's SVID was issued by.
type held struct {
	id       string
	revision uint64
	digest   entrydigest.Digest // unknown unless the agent has reported it, or the hub has seen that revision
	expired  bool               // the SVID has expired, and the agent serves only the others
	idSum    uint32             // see sumOfID; zero unless the hub has seen the entry, and for the first SVID
	notAfter int64              // of the SVID, in Unix seconds; zero if the agent does not tell
}

func (x held) isDefault() bool { return (&identity.Entry{ID: x.id}).IsDefault() }

type expiry struct {
	at    time.Time
	timer *time.Timer
}

const (
	// Agents keep within maxWatches, maxWeight and MaxPodWatches by their own copies of these numbers and of weigh, so
	// none of them may become stricter.
	//
	// maxWatches bounds one agent. The kubelet's own bound is in the hundreds.
	maxWatches = 20000
	// maxWeight bounds the approximate bytes of one stream's workloads. maxWatches typical workloads fit.
	maxWeight = 32 << 20
	// MaxWatchSelectors exceeds the asserted and proven selectors of any issuance response.
	MaxWatchSelectors = 2 * identity.MaxSelectors
	// MaxSessions is how many streams one agent may have. It may reconnect before this member notices a dead stream.
	MaxSessions = 4
	// recheckChunk is how many workloads are compared in one go, so that others are not kept waiting.
	recheckChunk = 256
)

func newHub(matching func([]identity.Selector) ([]*identity.Entry, bool), now func() time.Time) *hub {
	return &hub{
		matching: matching, now: now, steady: now,
		sessions: map[*Session]struct{}{}, byAgent: map[string][]*Session{}, postings: map[identity.Selector]*posting{},
		holders: map[string]watchSet{}, expiries: map[string]*expiry{},
		federating: map[string]map[*Session]struct{}{}, seen: map[string]departure{},
		displaced: map[string][]displaced{}, sidecars: map[string]int{}, endedReports: map[string]endedReports{},
		sidecarReports: sidecarReports{byName: map[string]*pastSidecar{}},
	}
}

// OpenSession opens the session of an agent; c is its connection.
func (h *hub) OpenSession(c rpc.Caller, agentID, version string) (*Session, error) {
	return h.openSession(c, agentID, &nodev1.Hello{Version: version})
}

func (h *hub) openSession(c rpc.Caller, agentID string, hello *nodev1.Hello) (*Session, error) {
	s := newSession(agentID, hello.Version)
	s.caller, s.hostname, s.instance = c, identity.AgentName(hello.Hostname), rpc.ShortText(hello.Instance)
	s.kernelLacks, s.hasCertificate = hello.KernelLacks, hello.GetHasCertificate()
	s.greet(hello)
	return h.addSession(s)
}

// addSession opens a session.
func (h *hub) addSession(s *Session) (*Session, error) {
	agentID := s.agentID
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.ended != nil {
		return nil, h.ended
	}
	if s.proven != nil {
		if h.pods >= maxPodSessions {
			return nil, errTooManyPods
		}
		if s.provider != "" && h.provided.full(s.provider) {
			return nil, errTooManyProvided
		}
		h.pods++
		h.countSidecar(s, 1)
	}
	most := MaxSessions
	if s.provider != "" {
		most = maxTokenSessions
		h.provided.add(s.provider, 1)
	}
	same := h.byAgent[agentID]
	if len(same) >= most {
		h.noteDisplaced(same[0])
		same[0].end(errReplaced)
		h.removeLocked(same[0])
		same = h.byAgent[agentID]
	}
	h.sessions[s] = struct{}{}
	delete(h.seen, agentID)
	h.byAgent[agentID] = append(same, s)
	return s, nil
}

// RemoveSession forgets a session and its workloads.
func (h *hub) RemoveSession(s *Session) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s.end(errGone)
	h.removeLocked(s)
	h.tellNext()
}

func (h *hub) removeLocked(s *Session) {
	if _, ok := h.sessions[s]; !ok {
		return
	}
	for _, w := range s.watches {
		h.dropWatch(w)
	}
	h.rememberHeldSecrets(s)
	h.endTurn(s)
	h.line.remove(&s.place)
	delete(h.flood.waiting, s)
	delete(h.sessions, s)
	if s.proven != nil {
		h.pods--
		h.countSidecar(s, -1)
	}
	if s.provider != "" {
		h.provided.add(s.provider, -1)
	}
	rest := slices.DeleteFunc(h.byAgent[s.agentID], func(o *Session) bool { return o == s })
	if len(rest) == 0 {
		delete(h.byAgent, s.agentID)
		now := h.steady()
		if s.proven == nil {
			h.seen[s.agentID] = s.departure(now)
		}
		if len(h.seen) > 2*len(h.byAgent)+1000 {
			maps.DeleteFunc(h.seen, func(_ string, d departure) bool { return now.Sub(d.at) > livesvids.GoneAfter })
		}
	} else {
		h.byAgent[s.agentID] = rest
	}
}

// setWatch adds or replaces a workload, and announces a change if the workload does not hold the matching entries. sel
// must be sorted and without facts, which this member looks up itself. The caller calls proceed after its last.
func (h *hub) setWatch(s *Session, handle uint64, sel []identity.Selector, holds []held) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, ok := h.sessions[s]; !ok {
		return nil // it is ending
	}
	w := s.watches[handle]
	if w != nil && w.indexedAs(sel, holds) { // a renewal, usually
		h.stopTelling(w)
		w.held = holds
	} else {
		w = &watch{session: s, handle: handle, held: holds, weight: weigh(sel, holds)}
		if err := h.addWatch(w, sel); err != nil {
			return err
		}
	}
	if h.predatesCluster(w, sel) {
		w.outdate()
	}

	v := h.assess(w)
	if v.priority == upToDate {
		w.notified = 0
		return nil
	}
	// A notified agent that reports the same entries again may have asked a member that is behind. Notify it again,
	// with growing delays.
	if w.notified == 0 {
		h.announce(w, v)
	} else {
		w.retry = time.AfterFunc(min(time.Second<<min(w.notified-1, 6), time.Minute), func() { h.recheck([]*watch{w}) })
	}
	w.notified++
	return nil
}

func (w *watch) selectors() []identity.Selector {
	sel := make([]identity.Selector, len(w.postings))
	for i, p := range w.postings {
		sel[i] = p.sel
	}
	return sel
}

func (w *watch) entryIDs() (ids []string) {
	for _, x := range w.held {
		ids = append(ids, x.id)
	}
	return ids
}

// indexedAs reports whether a workload has these selectors, and these entries at any revision.
func (w *watch) indexedAs(sel []identity.Selector, holds []held) bool {
	return slices.EqualFunc(w.postings, sel, func(p *posting, x identity.Selector) bool { return p.sel == x }) &&
		slices.EqualFunc(w.held, holds, func(a, b held) bool { return a.id == b.id })
}

// addWatch enters a workload into the indexes, in the place of the one that had its handle.
func (h *hub) addWatch(w *watch, sel []identity.Selector) error {
	s := w.session
	if old := s.watches[w.handle]; old != nil {
		w.notified = old.notified
		w.federates, old.federates = old.federates, nil // no bundle is sent again for a workload that was issued anew
		h.dropWatch(old)
	}
	var err error
	if s.proven != nil && len(s.watches) >= MaxPodWatches {
		err = errTooManyOfPod
	} else if len(s.watches) >= maxWatches || s.weight+w.weight > maxWeight {
		err = errTooManyWatches
	}
	if err != nil {
		h.federate(w, nil)
		return err
	}
	s.watches[w.handle] = w
	s.weight += w.weight
	if len(w.held) > 0 {
		s.holding++
	}
	w.postings = make([]*posting, len(sel))
	for i, x := range sel {
		p := h.postings[x]
		if p == nil {
			p = &posting{sel: x}
			h.postings[x] = p
		}
		p.watches.add(w)
		w.postings[i] = p
	}
	for _, e := range w.held {
		holders := h.holders[e.id]
		holders.add(w)
		h.holders[e.id] = holders
	}
	return nil
}

// weigh estimates the memory of a workload's strings and index entries.
func weigh(sel []identity.Selector, holds []held) int {
	const each = 64
	n := each
	for _, x := range sel {
		n += each + len(x)
	}
	for _, e := range holds {
		n += each + len(e.id)
	}
	return n
}

func (h *hub) unsetWatch(s *Session, handle uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if w := s.watches[handle]; w != nil {
		h.dropWatch(w)
		s.cancelNotification(handle)
	}
}

func (h *hub) dropWatch(w *watch) {
	delete(w.session.watches, w.handle)
	delete(w.session.missing.watches, w)
	h.blocked.remove(w)
	h.provisional.remove(w)
	h.gaining.remove(w)
	w.session.weight -= w.weight
	if len(w.held) > 0 {
		w.session.holding--
	}
	for _, p := range w.postings {
		if p.watches.remove(w); p.watches.len() == 0 {
			delete(h.postings, p.sel)
		}
	}
	for _, e := range w.held {
		holders := h.holders[e.id]
		if holders.remove(w); holders.len() > 0 {
			h.holders[e.id] = holders
			continue
		}
		delete(h.holders, e.id)
		if x := h.expiries[e.id]; x != nil {
			x.timer.Stop()
			delete(h.expiries, e.id)
		}
	}
	h.stopTelling(w)
	h.federate(w, nil)
}

// stopTelling ends what was under way to tell a workload of a change.
func (h *hub) stopTelling(w *watch) {
	if w.retry != nil {
		w.retry.Stop()
		w.retry = nil
	}
	w.session.place.remove(w)
	h.cameBack(w)
}

// scheduleExpiries has a workload compared again when one of the entries that it holds expires.
func (h *hub) scheduleExpiries(w *watch, entries []*identity.Entry) {
	for _, e := range entries {
		if !e.ExpiresAt.IsZero() && h.holders[e.ID].has(w) {
			h.scheduleExpiry(e)
		}
	}
}

func (h *hub) scheduleExpiry(e *identity.Entry) {
	x := h.expiries[e.ID]
	if x != nil && x.at.Equal(e.ExpiresAt) {
		return
	}
	if x != nil {
		x.timer.Stop()
	}
	id := e.ID
	h.expiries[id] = &expiry{at: e.ExpiresAt, timer: time.AfterFunc(e.ExpiresAt.Sub(h.now()), func() {
		h.mu.Lock()
		delete(h.expiries, id)
		concerned := slices.Collect(h.holders[id].all())
		h.mu.Unlock()
		h.recheck(concerned)
	})}
}

// recheck notifies the agents of the workloads that are out of date.
func (h *hub) recheck(concerned []*watch) {
	for chunk := range slices.Chunk(concerned, recheckChunk) {
		h.mu.Lock()
		for _, w := range chunk {
			if w.isCurrent() {
				h.announce(w, h.assess(w))
			}
		}
		h.tellNext()
		h.mu.Unlock()
	}
}

// EndAll ends every session; for good if closing is set.
func (h *hub) EndAll(err error, closing bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if closing {
		h.ended = err
	}
	for s := range h.sessions {
		s.end(err)
		h.removeLocked(s)
	}
}

// endIf ends the sessions for which why returns an error.
func (h *hub) endIf(why func(*Session) error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for s := range h.sessions {
		if err := why(s); err != nil {
			s.end(err)
			h.removeLocked(s)
		}
	}
}

// AgentStatus describes the agent's newest stream.
func (h *hub) AgentStatus(agentID string) livesvids.AgentStatus {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.byAgent[agentID]
	if len(all) == 0 {
		return livesvids.AgentStatus{}
	}
	s := all[len(all)-1]
	st := livesvids.AgentStatus{Connected: true, Version: s.version, Workloads: s.holding}
	st.Revision, st.Sequence = s.acked()
	st.Hostname, st.Address = s.hostname, s.caller.IP()
	return st
}

// KernelLacks returns the kernel.Features that connected agents report as missing, by agent.
func (h *hub) KernelLacks() map[string]uint32 {
	h.mu.Lock()
	defer h.mu.Unlock()
	lacks := map[string]uint32{}
	for id, all := range h.byAgent {
		if len(all) > 0 && all[len(all)-1].kernelLacks != 0 {
			lacks[id] = all[len(all)-1].kernelLacks
		}
	}
	return lacks
}

// ConnectedAgents is how many agents are connected.
func (h *hub) ConnectedAgents() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	n := 0
	for id := range h.byAgent {
		if !access.IsPodID(id) {
			n++
		}
	}
	return n
}

// PodChanged rechecks the workload of a pod, or all workloads of the namespace if podUID is empty.
func (h *hub) PodChanged(cluster, namespace, podUID string) {
	concerned := map[*watch]struct{}{}
	which := identity.Selector("k8s:pod-uid:" + podUID)
	if podUID == "" {
		which = identity.Selector("k8s:ns:" + namespace)
	}
	h.mu.Lock()
	h.collectWatches([]identity.Selector{identity.Selector("k8s:cluster:" + cluster), which}, concerned)
	h.mu.Unlock()
	h.recheck(slices.Collect(maps.Keys(concerned)))
}

// CountWorkloads returns how many workloads have all the selectors.
func (h *hub) CountWorkloads(sel []identity.Selector) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	found := map[*watch]struct{}{}
	h.collectWatches(sel, found)
	return len(found)
}

// CountHolders returns how many workloads have an SVID by the entry.
func (h *hub) CountHolders(entry string) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.holders[entry].len()
}
