package push

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/api/delta"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/rpc"
)

var (
	errReplaced = fmt.Errorf("%w: this stream was closed, because the agent opened too many newer streams. If this "+
		"repeats, check whether a cloned machine runs the same agent",
		identity.ErrExhausted)
	errGone           = fmt.Errorf("%w: the stream has ended", identity.ErrUnavailable)
	errTooManyWatches = fmt.Errorf("%w: the agent has reached its workload limit. An agent can serve at most %d "+
		"workloads, with %d MiB of selectors in total",
		identity.ErrExhausted, maxWatches, maxWeight>>20)
)

// Session is the member's end of one Sync stream. Its mailbox merges unsent notifications, so an agent that does not
// read costs one verdict per workload and blocks no sender.
type Session struct {
	lacks []identity.Algorithm // those that its Hello does not list

	agentID, version string
	hostname         string     // as an agent reports it
	instance         string     // of an agent's process
	kernelLacks      uint32     // see KernelLacks
	nodeFaults       []string   // as in Ack; guarded by mu
	hasCertificate   bool       // as in Hello
	caller           rpc.Caller // zero for a pod
	provider         string     // the identity provider of its token; empty for an agent or a pod
	// proven holds the pod's selectors on a Follow stream; nil on an agent's stream.
	proven      []identity.Selector
	sidecarName string            // on a Follow stream: see sidecarName
	watches     map[uint64]*watch // guarded by hub.mu
	weight      int               // of watches; guarded by hub.mu
	holding     int               // how many of watches have an identity; guarded by hub.mu
	// heldSecrets is the last report, or nil. It is guarded by hub.mu, and replaced but never modified.
	heldSecrets *nodev1.HeldSecrets
	place       place
	missing     missingPods // guarded by hub.mu
	// missingHeaderAt is a steady time, or nil. See noteMissingHeader.
	missingHeaderAt atomic.Pointer[time.Time]
	// See livesvids.Party.
	claimedSequence atomic.Uint64
	claimedMark     uint64
	agentTag        uint32       // see origin.AgentTag; 0 for a pod
	revocations     delta.Sender // belongs to the stream's sender
	// federates counts the workloads that federate with each trust domain. granted holds until when a trust domain
	// counts for a new SVID that is not in watches yet. Both are guarded by hub.mu.
	federates map[string]int
	granted   map[string]time.Time
	wake      retry.Signal  // has an element while there is mail
	done      chan struct{} // closed by end

	mu        sync.Mutex // guards what follows; never held over I/O; taken after hub.mu
	mail      mail
	err       error // why it was ended
	ackedRev  uint64
	ackedSeq  uint64
	uses      uses
	enforced  enforced
	sent      []string             // the trust domains whose bundles were sent last, sorted
	question  *certificateQuestion // nil: none is open
	doneClose sync.Once
}

// mail holds the pending notifications.
type mail struct {
	bundles, members bool
	revocations      bool
	turn             bool // see taint.go
	showCertificate  bool
	changed          map[uint64]verdict // by handle; the priority no longer matters
	ended            map[uint64]struct{}
}

func newSession(agentID, version string) *Session {
	s := &Session{
		agentID: agentID, version: version, watches: map[uint64]*watch{}, federates: map[string]int{},
		granted: map[string]time.Time{}, wake: retry.NewSignal(), done: make(chan struct{}),
	}
	s.refresh(true, true) // the first message is the full state
	return s
}

// greet takes from a Hello what agents and sidecars have in common. Call it before the hub has the session.
func (s *Session) greet(hello *nodev1.Hello) {
	s.mail.revocations = true
	s.revocations.Digests = hello.GetRevocationDigests()
	s.claimedMark = hello.GetHighestMark()
	for _, alg := range identity.AuthorityAlgorithms() {
		if !slices.Contains(hello.GetAlgorithms(), string(alg)) {
			s.lacks = append(s.lacks, alg)
		}
	}
}

func (s *Session) post(f func(*mail)) {
	s.mu.Lock()
	f(&s.mail)
	s.mu.Unlock()
	s.wake.Notify()
}

// takeMail empties the mailbox.
func (s *Session) takeMail() (m mail) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m, s.mail = s.mail, mail{}
	return m
}

func (s *Session) refresh(bundles, members bool) {
	s.post(func(m *mail) { m.bundles, m.members = m.bundles || bundles, m.members || members })
}

func (s *Session) notifyEnded(handle uint64) {
	s.post(func(m *mail) {
		if m.ended == nil {
			m.ended = map[uint64]struct{}{}
		}
		m.ended[handle] = struct{}{}
	})
}

// cancelNotification drops the notifications for a handle that the agent released and may reuse.
func (s *Session) cancelNotification(handle uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.mail.changed, handle)
	delete(s.mail.ended, handle)
}

// end makes the stream end with the error; the first call counts.
func (s *Session) end(err error) {
	s.doneClose.Do(func() {
		s.mu.Lock()
		s.err = err
		s.mu.Unlock()
		close(s.done)
	})
}

func (s *Session) endError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

func (s *Session) ack(revision, seq uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ackedRev, s.ackedSeq = max(s.ackedRev, revision), max(s.ackedSeq, seq)
}

func (s *Session) acked() (revision, seq uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ackedRev, s.ackedSeq
}

// markSent records which federated bundles the stream has.
func (s *Session) markSent(tds []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sent = tds
}

func (s *Session) wasSent(td string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Contains(s.sent, td)
}

// handles lists a set of handles in order.
func handles[V any](set map[uint64]V) []uint64 {
	out := slices.Collect(maps.Keys(set))
	slices.Sort(out)
	return out
}
