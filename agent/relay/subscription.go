package relay

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// The sets of more than largeSet bytes share maxLargeBytes. One team's rules can thus neither exhaust the agent's
// memory nor keep an ordinary set from arriving.
const (
	largeSet      = 256 << 10
	maxLargeBytes = 128 << 20
)

var (
	errTooLarge = fmt.Errorf("the intentions for this node's workloads exceed %d MiB, so this workload's proxies "+
		"deny every caller. Combine intentions by using SPIFFE ID prefixes, or move workloads to other nodes",
		maxLargeBytes>>20)
)

// subscription follows the rules of one destination until the last of its SVIDs ends.
type subscription struct {
	relay   *Relay
	id      string
	wake    retry.Signal
	changed retry.Broadcast // for the callers of Rules
	saved   []byte          // the digest of the rules on disk; owned by run

	mu       sync.Mutex
	proofs   proofs
	newest   *api.Rules // complete; nil: none yet
	served   *api.Rules // newest, once the state folder has nothing older
	partial  *partialSet
	reserved int64     // of Relay.largeBytes
	link     *Link     // that the subscription was sent on
	due      time.Time // when to subscribe again; zero: not at all
	backoff  retry.Backoff
	refused  string // why the last attempt failed
	unacked  bool
	lastAck  *nodev1.RulesAck // on link; nil: none
	crashed  bool             // the proxy that ended last was not asked to
}

// partialSet is a set whose parts are arriving.
type partialSet struct {
	digest         []byte
	size, received uint64
	parts          [][]byte
}

// Rules returns the valid or withdrawn rules of the SVID's identity, or nil while there are none, and a channel that is
// closed when the result may have changed. The agent follows the rules until the SVID ends. The SVID must not be
// modified.
func (r *Relay) Rules(svid *identity.X509SVID) (*api.Rules, <-chan struct{}, error) {
	now := r.clock.Now()
	if !now.Before(svid.NotAfter) {
		return nil, nil, fmt.Errorf("%w: the SVID of %s has expired", identity.ErrUnavailable, svid.ID)
	}
	// Counts that wait under a revoked authority's SVID need the new one, even if no more traffic comes.
	if l, _, _ := r.lockLedger(svid.ID.String(), false, false); l != nil {
		l.unsaved = l.proofs.offer(svid, r.holderName(), now) || l.unsaved
		l.mu.Unlock()
	}
	s, err := r.lockSubscription(svid.ID.String())
	if err != nil {
		return nil, nil, err
	}
	defer s.mu.Unlock()
	if s.proofs.offer(svid, r.holderName(), now) {
		s.due = time.Now()
		s.backoff.Reset()
		s.wake.Notify()
	}
	if s.served != nil && (now.Before(s.served.ValidUntil) || s.served.ValidUntil.IsZero()) {
		return s.served, s.changed.Changed(), nil
	}
	return nil, s.changed.Changed(), nil
}

// lockSubscription finds or starts a subscription. The caller unlocks it.
func (r *Relay) lockSubscription(id string) (*subscription, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.subs[id]
	switch {
	case r.stopping.Load():
		return nil, errStopping
	case s == nil && len(r.subs) >= api.MaxDestinations:
		return nil, errTooMany
	case s == nil:
		s = &subscription{relay: r, id: id, wake: retry.NewSignal(), backoff: newBackoff()}
		r.subs[id] = s
		defer r.running.Go(s.run)
	}
	s.mu.Lock()
	return s, nil
}

func (s *subscription) run() {
	saved := true
	keep := task.Task{Name: "save the rules for proxies", Wake: s.wake} // files.save logs the error
	keep.Repeat(s.relay.ctx, func(context.Context) (time.Duration, error) {
		if s.relay.stopping.Load() || s.removeIfEnded() {
			return 0, task.ErrFinished
		}
		s.subscribeIfDue()
		saved = s.publish(!saved)
		s.tellOfProxies()
		s.mu.Lock()
		defer s.mu.Unlock()
		wait := min(checkClockEvery, s.proofs.until().Sub(s.relay.clock.Now()))
		if s.link != nil && !s.due.IsZero() {
			wait = min(wait, time.Until(s.due))
		}
		if !saved {
			return 0, task.RetryAfter(wait, errUnsaved)
		}
		return wait, nil
	})
}

// confirmed reports whether the rules last as long as the SVID that was offered last. The caller holds s.mu.
func (s *subscription) confirmed() bool {
	return s.newest != nil && !s.newest.ValidUntil.Before(s.proofs[len(s.proofs)-1].NotAfter)
}

func (s *subscription) removeIfEnded() bool {
	r := s.relay
	r.mu.Lock()
	defer r.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.clock.Now().Before(s.proofs.until()) {
		return false
	}
	r.files.removeRules(s.id, s.saved) // under the lock, because a successor uses the same names
	delete(r.subs, s.id)
	s.link = nil
	s.reserve(0)
	s.changed.Notify()
	return true
}

func (s *subscription) subscribeIfDue() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k := s.relay.link.Load(); k != s.link {
		s.link, s.due, s.unacked, s.lastAck = k, time.Now(), false, nil
		s.dropPartial()
		s.backoff.Reset()
		s.changed.Notify() // the member may know this agent by another name
	}
	if s.link == nil || s.due.IsZero() || time.Now().Before(s.due) {
		return
	}
	s.proofs.sign(s.link.holder)
	m := &nodev1.Subscribe{SpiffeId: s.id, Proofs: s.proofs.toWire()}
	if set := s.newest; set != nil {
		m.Digest, m.Revision, m.BundleSequence = set.Digest, set.Revision, set.Sequence
	}
	s.due = time.Now().Add(answerTime)
	s.link.post(slot{"subscribe", s.id}, &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Subscribe{Subscribe: m}})
}

// publish saves the newest set, then serves it, then acknowledges it. It reports whether the set is saved. A set that
// cannot be saved is served all the same, because it may hold a deny.
func (s *subscription) publish(saveAgain bool) (saved bool) {
	s.mu.Lock()
	set, proofs, changed, ack := s.newest, slices.Clone(s.proofs), s.newest != s.served, s.unacked
	s.unacked = false
	s.mu.Unlock()
	if !changed && !saveAgain {
		return true
	}
	s.saved = s.relay.files.saveRules(s.id, set, proofs, s.saved)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.served = set
	s.changed.Notify()
	if ack {
		s.acknowledge(set.Revision)
	}
	return s.saved != nil
}

// acknowledge needs s.mu.
func (s *subscription) acknowledge(revision uint64) {
	s.lastAck = &nodev1.RulesAck{SpiffeId: s.id, Revision: revision, ProxyRunning: s.hasProxy()}
	s.link.post(slot{"ack", s.id}, &nodev1.SyncRequest{Message: &nodev1.SyncRequest_RulesAck{RulesAck: s.lastAck}})
}

// hasProxy also counts a proxy that has crashed, so that members do not take it for a scale to zero. It needs s.mu.
func (s *subscription) hasProxy() bool { return s.crashed || s.relay.proxies.has(s.id) }

// tellOfProxies acknowledges the rules again if their first proxy has come, or their last one has gone.
func (s *subscription) tellOfProxies() {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.lastAck != nil && s.lastAck.ProxyRunning != s.hasProxy() {
		s.acknowledge(s.lastAck.Revision)
	}
}

// proxyCounts counts the running proxies by their SPIFFE ID. The zero value is empty.
type proxyCounts struct {
	mu   sync.Mutex
	byID map[string]int
}

func (p *proxyCounts) has(id string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byID[id] > 0
}

func (p *proxyCounts) add(id string, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.byID == nil {
		p.byID = map[string]int{}
	}
	p.byID[id] += n
	if p.byID[id] == 0 {
		delete(p.byID, id)
	}
}

// ProxyRuns tells the members that a proxy with the SPIFFE ID should take calls, until gone is called. One that has
// crashed counts until the next one is stopped, or until its SVID expires.
func (r *Relay) ProxyRuns(id string) (gone func(crashed bool)) {
	count := func(n int, crashed bool) {
		r.mu.Lock()
		defer r.mu.Unlock()

		if s := r.subs[id]; s != nil {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.crashed = crashed
			s.wake.Notify()
		}
		r.proxies.add(id, n)
	}
	count(1, false)
	return func(crashed bool) { count(-1, crashed) }
}

// receive applies a member's message. After any fault the agent subscribes again.
func (s *subscription) receive(k *Link, m *nodev1.Rules) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k != s.link {
		return
	}
	set, err := s.assemble(m)
	switch {
	case err != nil:
		if why := identity.Printable(err.Error()); why != s.refused {
			s.refused = why
			s.relay.log.Warn("could not fetch a workload's intentions: trying again", "id", s.id, "error", why)
		}
		if m.Refused == "" { // a refused renewal does not end a transfer
			s.dropPartial()
		}
		if errors.Is(err, errTooLarge) {
			s.due = time.Now().Add(answerTime)
		} else {
			s.retryLater()
		}
	case set == nil:
		return
	default:
		s.newest, s.unacked, s.refused = set, true, ""
		s.dropPartial()
		if !s.confirmed() {
			s.retryLater()
		} else if s.due.After(time.Now()) { // otherwise a new proof is waiting to be sent
			s.due = time.Time{}
			s.backoff.Reset()
		}
	}
	s.wake.Notify()
}

// retryLater never postpones an attempt, so that frequent changes cannot hold up a renewal.
func (s *subscription) retryLater() {
	if at := time.Now().Add(retry.Jitter(s.backoff.Next())); s.due.IsZero() || at.Before(s.due) {
		s.due = at
	}
}

// assemble returns the set that the message completes or confirms, or nil if more must follow.
func (s *subscription) assemble(m *nodev1.Rules) (*api.Rules, error) {
	if m.Refused != "" {
		return nil, fmt.Errorf("the member refused to send the intentions: %.300s", m.Refused)
	}
	set := &api.Rules{
		Position: api.Position{Revision: m.Revision, Sequence: m.BundleSequence}, Digest: m.Digest,
		ValidUntil: api.TimeFromWire(m.ValidUntil),
	}
	old := s.newest
	if old == nil {
		old = &api.Rules{}
	}
	switch {
	case len(m.Digest) != sha256.Size:
		return nil, errors.New("cannot update the intentions (access rules), because the member sent them without a " +
			"valid checksum. The agent retries automatically")
	case m.Unchanged && !bytes.Equal(m.Digest, old.Digest):
		return nil, errors.New("cannot update the intentions (access rules), because the agent's copy is out of sync " +
			"with the member. The agent retries automatically")
	case m.Unchanged:
		if set.Parts = old.Parts; set.Before(old.Position) {
			set.Position = old.Position
		}
		return set, nil
	case m.Offset > 0 && s.partial == nil && !s.due.IsZero():
		return nil, nil // the rest of a set that was turned down
	case set.Before(old.Position):
		return nil, fmt.Errorf("the member lags behind. Its intentions are at revision %d, and the agent already has "+
			"revision %d", m.Revision, old.Revision)
	case m.Offset == 0:
		if m.Size > maxLargeBytes || !s.reserve(max(int64(m.Size), sizeOf(old))) {
			s.withdraw(set)
			return nil, errTooLarge
		}
		s.partial = &partialSet{digest: m.Digest, size: m.Size}
	}
	p, n := s.partial, uint64(len(m.Part))
	if p == nil || m.Offset != p.received || !bytes.Equal(m.Digest, p.digest) || n > p.size-p.received ||
		n == 0 && p.size > 0 {
		return nil, errors.New("the intentions (access rules) from the member arrived incomplete or out of order. " +
			"The agent retries automatically")
	}
	if p.parts, p.received = append(p.parts, m.Part), p.received+n; p.received < p.size {
		return nil, nil
	}
	set.Parts = p.parts
	return set, nil
}

// withdraw puts an empty, invalid set in the place of one that has no room. The previous set must not stay, because the
// new one may hold a deny. The member gets no acknowledgement.
func (s *subscription) withdraw(set *api.Rules) {
	s.newest = &api.Rules{Position: set.Position, Digest: sha256.New().Sum(nil)}
	s.unacked = false
}

func (s *subscription) dropPartial() {
	s.partial = nil
	s.reserve(sizeOf(s.newest))
}

// reserve changes the subscription's share of maxLargeBytes, if there is room. If there is none, a set in force may
// still exceed what it is entitled to by largeSet, so that other teams' rules do not turn a small change into an
// outage.
func (s *subscription) reserve(size int64) bool {
	had := s.reserved
	if total := s.book(size); total <= maxLargeBytes || s.reserved <= had {
		return true
	}
	s.book(had)
	inForce := s.newest != nil && !s.newest.ValidUntil.IsZero()
	return inForce && size <= max(had, largeSet)+largeSet
}

// book sets the subscription's share whether or not there is room, and returns the sum of all shares.
func (s *subscription) book(size int64) int64 {
	if size <= largeSet {
		size = 0
	}
	more := size - s.reserved
	s.reserved = size
	return s.relay.largeBytes.Add(more)
}

func sizeOf(set *api.Rules) (n int64) {
	if set != nil {
		for _, p := range set.Parts {
			n += int64(len(p))
		}
	}
	return n
}

func (s *subscription) forgetPosition() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.newest != nil {
		next := *s.newest
		next.Position, s.newest, s.due = api.Position{}, &next, time.Now()
		s.wake.Notify()
	}
}
