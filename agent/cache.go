package agent

import (
	"bytes"
	"cmp"
	"container/heap"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/agent/pace"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/internal/trace"
)

// workload is one caller that has an identity or a pending request. cache.mu guards all fields except who, which never
// changes. The contents of the slices are immutable and shared with their recipients.
type workload struct {
	who       string // attestor.Workload.Key
	key       string // see cacheKey
	handle    uint64 // the name that members know it by; never used twice
	svids     []identity.X509SVID
	selectors selectorList // as the member accepted them
	update    *identity.Update
	renewAt   time.Time
	// changedAt is when a member reported that the entries changed; zero once a response has followed. A response
	// counts only if it was decided at minRevision or later.
	changedAt   time.Time
	minRevision uint64
	ended       uint64   // the revision at which it lost an entry, which an older response would restore
	refused     *refusal // instead of an identity; never changed
	epoch       uint64   // of the JWTs that belong to it; replaced on a change
	streams     []*stream
	handed      bool // a caller has received svids; requests for JWT-SVIDs do not count
	filed       bool // it was restored, or the persister has seen it
	flight      *flight
	late        *lateToken // refused when the workload was to be renewed; nil: none was
	gone        error      // why it was dropped; it is in no map then
	due         time.Time  // of its next timer
	index       int        // in the heap; -1: not there
}

// cacheKey returns the key under which an identity is cached: the workload and, for a pod, the token that a member
// accepted. The agent cannot verify tokens, and a plain process may be able to name its cgroup after a pod. A caller
// that looks like a pod but presents a different token must neither get the pod's identity nor end it by being refused.
// It therefore counts as another workload until a member confirms it.
//
// A volume's key omits the token, because only its pod can reach the socket and only the kubelet supplies the token.
// Its cached identity is thus served even without a token, as after a restart of the agent. A new request does need one
// (see tokenNeeded).
func cacheKey(who string, token []byte) string {
	if len(token) == 0 || attestor.IsVolume(who) {
		return who
	}
	h := sha256.Sum256(token)
	return who + tokenMark + hex.EncodeToString(h[:16])
}

// tokenNeeded returns an error for a volume that has no token yet. Such a volume is served only from the cache, because
// a member would take a request without a token for that of a plain process.
func tokenNeeded(who string, token []byte) error {
	if attestor.IsVolume(who) && len(token) == 0 {
		return fmt.Errorf("%w: the kubelet has not handed over the pod's token since this agent started: "+
			"it does within some two minutes", identity.ErrUnavailable)
	}
	return nil
}

// tokenMark is in no attestor.Workload.Key.
const tokenMark = "#"

// stream is one open Updates call. gone is owned by cache.mu.
type stream struct {
	attest attestor.Func
	wake   retry.Signal
	gone   error
}

// flight is one pending request to a member, shared by all its waiters.
type flight struct {
	done chan struct{}
	err  error // set before done is closed
	// span is that of the request, for the other waiters to link to. It is set before done is closed.
	span    *trace.Span
	renewal *trace.Span // ends with the flight
}

// live reports whether the workload has SVIDs that may be handed out.
func (w *workload) live(now time.Time) bool {
	return len(w.svids) > 0 && w.changedAt.IsZero() && now.Before(w.expires())
}

// expires is when the first of its SVIDs ends.
func (w *workload) expires() time.Time {
	var t time.Time
	for i := range w.svids {
		if n := w.svids[i].NotAfter; t.IsZero() || n.Before(t) {
			t = n
		}
	}
	return t
}

// cache is every workload that the agent knows. Nothing in it has a goroutine: timers are one heap.
type cache struct {
	mu       sync.Mutex
	byKey    map[string]*workload
	byHandle map[uint64]*workload
	timers   timers
	diary    pace.Diary
	handles  uint64 // the last one given
	epochs   uint64
	streams  int
	uses     uses
	issuer   [][]byte          // the last issuer chain: SVIDs share it
	counters Stats             // the event counters
	past     map[string]uint64 // by key: the revision at which a workload lost its identity

	rearm retry.Signal // the first timer may have changed

	unwatched map[uint64]struct{} // handles that the member is to be told about
	watchWake retry.Signal        // of the session; nil without one

	pod      bool // only one pod is served; see Config.Pod
	persist  bool // there is a state dir
	unsaved  unsaved
	saveWake retry.Signal
}

func (c *cache) init(persist bool) {
	c.byKey = map[string]*workload{}
	c.byHandle = map[uint64]*workload{}
	c.unwatched = map[uint64]struct{}{}
	c.past = map[string]uint64{}
	c.unsaved.keys = map[string]struct{}{}
	c.uses.init()
	c.diary.Seats = identity.MaxBatch
	c.persist = persist
	c.rearm = retry.NewSignal()
	c.saveWake = retry.NewSignal()
}

// find returns the workload of a key. f is nil if the workload can be answered from the cache. Otherwise f is its
// pending request, which the caller must launch if mine is set. If no member is reachable (alone), live SVIDs are
// served past their half-life.
func (c *cache) find(key string, now time.Time, alone bool) (w *workload, f *flight, mine bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w = c.byKey[key]
	if w != nil && w.refused != nil {
		if now.Before(w.refused.until) && !alone {
			return w, nil, false
		}
		c.drop(w, w.refused.err)
		w = nil
	}
	if w == nil {
		w = c.add(key)
	}
	if w.live(now) && (alone || now.Before(w.renewAt)) {
		return w, nil, false
	}
	f, mine = w.beginFlight()
	return w, f, mine
}

func (c *cache) add(key string) *workload {
	c.handles++
	who, _, _ := strings.Cut(key, tokenMark)
	w := &workload{who: who, key: key, handle: c.handles, index: -1, minRevision: c.past[key]}
	c.newEpoch(w)
	c.byKey[key] = w
	c.byHandle[w.handle] = w
	return w
}

func (c *cache) newEpoch(w *workload) {
	c.epochs++
	w.epoch = c.epochs
}

func (w *workload) beginFlight() (f *flight, mine bool) {
	if w.flight == nil {
		w.flight, mine = &flight{done: make(chan struct{})}, true
	}
	return w.flight, mine
}

// beginRenewal starts a flight for a renewal. It returns nil if one is pending or the workload is gone.
func (c *cache) beginRenewal(w *workload) *flight {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.gone != nil || w.flight != nil {
		return nil
	}
	f, _ := w.beginFlight()
	return f
}

// usable reports whether a live SVID can be served while no newer one is to be had.
func (c *cache) usable(w *workload, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.gone == nil && w.live(now)
}

// finishFlight applies the response to a flight. key is the cache key for the evidence that was sent.
func (c *cache) finishFlight(w *workload, f *flight, key string, res *issued, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w.flight = nil
	switch {
	case w.gone != nil:
		f.err = w.gone
	case res.revision != 0 && res.revision < w.knownRevision() && (res.err == nil || !transient(res.err)):
		// The response predates a reported change, or comes from a lagging member, so it may be out of date.
		f.err = fmt.Errorf("%w: the entries have changed and the member that answered does not know it yet",
			identity.ErrUnavailable)
		if len(w.svids) == 0 {
			c.drop(w, f.err)
		} else {
			c.schedule(w, c.retryAt(w, now))
		}
	case res.err == nil:
		c.counters.X509Issued += uint64(len(res.svids))
		if len(w.svids) > 0 {
			c.counters.Renewed++
		}
		c.rename(w, key)
		if lost(w.svids, res.svids) {
			w.ended = cmp.Or(w.minRevision, res.revision)
		}
		c.replace(w, res.svids)
		w.selectors, w.update, w.late = res.selectors, nil, nil
		w.changedAt, w.minRevision = time.Time{}, 0
		earliest, within := pace.AroundHalfLife(now, w.expires())
		w.renewAt = c.diary.Book(now, earliest, within)
		if slices.ContainsFunc(w.svids, func(s identity.X509SVID) bool { return c.uses.ending[s.Authority].Tainted }) {
			w.renewAt = now.Add(lagging) // the member that answered does not know yet
		}
		c.schedule(w, w.renewAt)
		c.wakeStreams(w)
		c.watch(w.handle)
		c.save(w.key)
	case !w.keepsIdentity(res.err):
		c.counters.Denied++
		f.err = denied(res.err)
		c.drop(w, f.err)
		c.recordEnd(key, res.revision)
		if !errors.Is(res.err, identity.ErrWrongTime) { // the next token may come any moment
			c.refuse(key, res.selectors, f.err, now)
		}
	case len(w.svids) == 0:
		c.counters.Failed++
		f.err = unavailable(res.err)
		c.drop(w, f.err)
	default:
		c.counters.RenewalFailed++
		f.err = unavailable(res.err)
		c.schedule(w, c.retryAt(w, now))
		c.awaitToken(w, res, now)
	}
	close(f.done)
}

// rename moves a workload to a new key after the kubelet replaced its token and a member accepted the new one.
func (c *cache) rename(w *workload, key string) {
	// another caller used the new token first: both entries stay until one ends
	if w.key == key || c.byKey[key] != nil {
		return
	}
	delete(c.byKey, w.key)
	c.unfile(w)
	w.key = key
	c.byKey[key] = w
}

// retryAt returns when to repeat an unanswered request.
func (c *cache) retryAt(w *workload, now time.Time) time.Time {
	if !w.changedAt.IsZero() {
		return now.Add(changedRetry)
	}
	return now.Add(retryIn(now, w.expires()))
}

// denied wraps a final refusal as the error that a workload receives.
func denied(err error) error {
	if errors.Is(err, identity.ErrDenied) {
		return err
	}
	return fmt.Errorf("%w: %v", identity.ErrDenied, err)
}

// unavailable wraps a failure that is not about the workload as the error that the workload receives.
func unavailable(err error) error {
	if errors.Is(err, identity.ErrUnavailable) {
		return err
	}
	return fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
}

// drop forgets a workload and ends its streams.
func (c *cache) drop(w *workload, why error) {
	if w.gone != nil {
		return
	}
	w.gone = why
	delete(c.byKey, w.key)
	delete(c.byHandle, w.handle)
	if w.index >= 0 {
		heap.Remove(&c.timers, w.index)
	}
	if w.refused != nil {
		close(w.refused.over)
		if w.refused.watched {
			c.watch(w.handle)
		}
	}
	if len(w.svids) > 0 {
		c.count(w.svids, -1)
		if w.handed {
			c.countDetached(w.svids)
		}
		c.watch(w.handle)
		c.save(w.key)
	}
	c.wakeStreams(w)
}

// lagging is the delay before a retry when a member has signed under a tainted authority.
const lagging = time.Second

func (c *cache) dropAll(why error) (n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if len(w.svids) > 0 {
			n++
			c.drop(w, why)
		}
	}
	return n
}

// endStreams ends every open call when the agent stops. It leaves the state dir unchanged.
func (c *cache) endStreams(why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		for _, s := range w.streams {
			s.gone = why
			s.wake.Notify()
		}
	}
}

// changed handles a member's report that these workloads' entries changed at revision. A workload without a connected
// caller has no evidence for a new request, so it is dropped until a caller returns.
func (c *cache) changed(handles []uint64, revision uint64, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		w := c.byHandle[h]
		if w == nil || revision < w.knownRevision() { // the report is older than the workload's state: the member lags
			continue
		}
		c.newEpoch(w)
		if len(w.streams) == 0 && w.flight == nil {
			c.recordEnd(w.key, revision)
			c.drop(w, fmt.Errorf("%w: its entries have changed: ask again", identity.ErrUnavailable))
			continue
		}
		w.minRevision = max(w.minRevision, revision)
		if w.changedAt.IsZero() {
			w.changedAt = now
		}
		c.unfile(w) // a restart must not restore the old SVIDs either
		c.schedule(w, now)
	}
}

// ended handles a member's report that these workloads' pods are gone.
func (c *cache) ended(handles []uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, h := range handles {
		if w := c.byHandle[h]; w != nil {
			c.drop(w, fmt.Errorf("%w: the workload's pod is gone", identity.ErrDenied))
		}
	}
}

// attach adds a stream to a workload that was found; an error says why it is gone.
func (c *cache) attach(w *workload, s *stream) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.gone != nil {
		return w.gone
	}
	w.streams, w.handed = append(w.streams, s), true
	// The SVID is past half-life, and its timer fired while no caller was connected. It is served only because no
	// member was reachable, so it must be renewed as soon as one is.
	if now := wall(); w.flight == nil && w.live(now) && !now.Before(w.renewAt) {
		if at := c.retryAt(w, now); at.Before(w.due) {
			c.schedule(w, at)
		}
	}
	c.streams++
	return nil
}

func (c *cache) detach(w *workload, s *stream) {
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

// endStream ends one stream whose caller no longer attests as the same workload.
func (c *cache) endStream(s *stream, why error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.gone = why
	s.wake.Notify()
}

// current returns the workload's current update. The pointer stays the same until something changes. s may be nil.
func (c *cache) current(w *workload, s *stream, t *trust) (*identity.Update, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.gone != nil {
		return nil, w.gone
	}
	if s != nil && s.gone != nil {
		return nil, s.gone
	}
	bundles := t.bundlesFor(w.svids)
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
func (c *cache) wakeStreams(w *workload) {
	for _, s := range w.streams {
		s.wake.Notify()
	}
}

// bundlesChanged wakes every stream.
func (c *cache) bundlesChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		c.wakeStreams(w)
	}
	c.unsaved.bundles = true
	c.saveWake.Notify()
}

func (c *cache) epochOf(w *workload) (uint64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.epoch, w.gone
}

// intern returns the chain that is held already if it is the same, so that thousands of SVIDs share one.
func (c *cache) intern(chain [][]byte) [][]byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !slices.EqualFunc(c.issuer, chain, bytes.Equal) {
		c.issuer = chain
	}
	return c.issuer
}

func (c *cache) counts() (workloads, streams int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range c.byKey {
		if len(w.svids) > 0 {
			workloads++
		}
	}
	return workloads, c.streams
}

func (c *cache) stats() Stats {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.counters
	s.LateTokens, _ = c.countLate()
	for _, w := range c.byKey {
		s.SVIDs += len(w.svids)
		if e := w.expires(); !e.IsZero() && (s.FirstExpiry.IsZero() || e.Before(s.FirstExpiry)) {
			s.FirstExpiry = e
		}
	}
	return s
}

func (c *cache) empty() bool {
	n, _ := c.counts()
	return n == 0
}
