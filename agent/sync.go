package agent

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/agent/relay"
	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// maxUses is how many authorities an agent may report. An agent with more reports none, and a rotation waits for it.
const maxUses = 64

// watchChunk is how many workloads go into one message.
const watchChunk = 500

// syncStream is the agent's side of a session's Sync stream: it applies pushes, and sends watches and acknowledgements.
type syncStream struct {
	*link.Session
	relay *relay.Link
	wake  retry.Signal // there is something to send

	loading     atomic.Bool                            // the node's certificate is being read
	certificate atomic.Pointer[nodev1.NodeCertificate] // to be sent; nil: none
	sentSecrets *nodev1.HeldSecrets                    // belongs to Agent.send

	ackMu    sync.Mutex // guards what follows
	acks     bool       // there is something to acknowledge
	revision uint64     // of the last push
}

func (a *Agent) receive(s *syncStream) error {
	defer s.relay.Close()
	for {
		m, err := s.Receive()
		if err != nil {
			return api.FromStatus(err)
		}
		if m.GetShowCertificate() != nil {
			a.showCertificate(s)
			continue
		}
		a.sawPush(m)
		if s.relay.Handle(m) {
			continue
		}
		apply := a.handle
		if m.GetRevocations() != nil {
			apply = a.handleRevocations
		}
		if err := apply(s, m); err != nil {
			return fmt.Errorf("applying an update from the member: %w", err)
		}
	}
}

// handle applies one push. It does no I/O, and only schedules slower work.
func (a *Agent) handle(s *syncStream, m *nodev1.SyncResponse) error {
	switch {
	case m.GetState() != nil:
		a.takesUnknownNames.Store(m.GetState().GetTakesUnknownNames())
		if b := m.GetState().GetBundles(); b != nil {
			stale, err := a.applyBundles(b)
			if err != nil {
				return fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
			}
			if stale {
				a.log.Warn("the member sent an older bundle than the agent has: keeping the newer one",
					"member", s.Addr, "sequence", b.GetOwn().GetSequence())
			}
			// A member from before a recovery may name an authority that signs again.
			if sequence := b.GetOwn().GetSequence(); !identity.Recovered(sequence, a.bundles.Load().Own.Sequence) {
				a.relay.AddRevoked(api.Revoked{IDs: b.Revoked, Sequence: sequence})
			}
			// also long after the first push: a recovered cluster's sequence is raised once it has a leader
			if a.link.IsNewHistory(m) {
				a.log.Warn("the cluster was recovered or restored, so the agent is resynchronizing with it",
					"member", s.Addr, "revision", m.Revision)
				a.beginHistory(m.Revision)
			}
		}
		if mem := m.GetState().GetMembers(); mem != nil {
			a.setMembers(mem.Addresses)
			a.link.SetFleetSize(mem.Agents)
		}
		if m.GetState().GetYourTurn() {
			a.takeTurn()
		}
	case m.GetChanged() != nil:
		c := m.GetChanged()
		a.cache.PodsGone(c.Ended)
		dropped := a.cache.DropEnded(c.Losses, m.Revision)
		strict := without(c.Handles, slices.Concat(c.Harmless, dropped))
		a.cache.EntriesChanged(strict, m.Revision, a.clock.Now())
		a.cache.EntriesEdited(c.Harmless, m.Revision, a.clock.Now())
		a.boundChange(s.Session, strict)
	}
	a.link.ObserveRevision(s.Session, m.Revision, link.SequenceOf(m))
	s.ackMu.Lock()
	s.acks, s.revision = true, m.Revision
	s.ackMu.Unlock()
	s.wake.Notify()
	return nil
}

// without returns the handles that are not among others, which it sorts.
func without(handles, others []uint64) []uint64 {
	slices.Sort(others)
	return slices.DeleteFunc(slices.Clone(handles), func(h uint64) bool {
		_, found := slices.BinarySearch(others, h)
		return found
	})
}

// send tells the member which workloads the agent serves, and what it has applied. An Ack of a Changed says that none
// of the SVIDs named is handed to a new caller any more, unless its change was harmless, or ended only others.
func (a *Agent) send(s *syncStream) error {
	for {
		select {
		case <-s.Done():
			return nil
		case <-s.wake:
		case <-a.reportChanged:
			s.repeatAck()
		}
		if a.leaving.Load() {
			s.sendLastReport()
			return nil
		}

		for {
			w := a.cache.TakeWatch(watchChunk)
			if w == nil {
				break
			}
			if err := s.Stream.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: w}}); err != nil {
				return s.sendFailed()
			}
		}
		for _, m := range slices.Concat(s.relay.Take(), s.takeCertificate(), a.takeHeldSecrets(s)) {
			if err := s.Stream.Send(m); err != nil {
				return s.sendFailed()
			}
		}
		s.ackMu.Lock()
		acks, revision := s.acks, s.revision
		s.acks = false
		s.ackMu.Unlock()
		if uses := a.cache.TakeUses(); !acks && !uses {
			continue
		}
		ack := &nodev1.Ack{
			Revision: revision, BundleSequence: a.bundles.Load().Own.Sequence, Tells: true,
			SecondsSinceMissingHeader: a.secondsSinceMissingHeader(),
		}
		var since time.Time
		if ack.Uses, since = a.cache.ListUses(a.own.Load(), a.clock.Now()); !since.IsZero() {
			ack.Since = timestamppb.New(since)
		}
		ack.NodeFaults = a.memory.faults()
		if faults := a.nodeFaults.Load(); faults != nil {
			ack.NodeFaults = append(ack.NodeFaults, *faults...)
		}
		if len(ack.Uses) > maxUses {
			ack.Uses, ack.Tells = nil, false
		}
		if err := s.Stream.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: ack}}); err != nil {
			return s.sendFailed()
		}
	}
}

// repeatAck asks for another Ack. Before the first push it does nothing, because that push causes one.
func (s *syncStream) repeatAck() {
	s.ackMu.Lock()
	defer s.ackMu.Unlock()
	s.acks = s.acks || s.revision > 0
}

// sendFailed leaves the reason to receive, which gets the status of the stream; it comes right after.
func (s *syncStream) sendFailed() error {
	<-s.Done()
	return nil
}

// SetMembers records the members' addresses, and saves them if they have changed.
func (a *Agent) setMembers(addrs []string) {
	if a.link.SetMembers(addrs) {
		a.keyFile.Changed()
		a.memory.changed.Notify()
		a.store.TrustChanged()
	}
}

// beginHistory starts a new history at revision, and discards all knowledge of earlier revisions.
func (a *Agent) beginHistory(revision uint64) {
	a.link.ResetRevision(revision)
	a.cache.ResetRevisions(revision)
}

// confirmTimeout is how long a member may leave a change unconfirmed. The rest of ChangedGrace is for the next member.
const confirmTimeout = cache.ChangedGrace * 3 / 4

// boundChange leaves a member that does not answer for these workloads in time. Their requests may wait behind
// renewals that began before the change, and so have a longer timeout than the grace period allows.
func (a *Agent) boundChange(s *link.Session, handles []uint64) {
	if len(handles) == 0 || a.link.BackgroundSlack() == 0 {
		return
	}
	time.AfterFunc(confirmTimeout, func() {
		if a.cache.Unconfirmed(handles, a.clock.Now().Add(-confirmTimeout)) {
			a.link.Leave(s.Stream.Context(), s, fmt.Errorf("%w: the member did not confirm the workloads' identities "+
				"within %v after their registration entries changed. The agent reconnects automatically",
				identity.ErrUnavailable, confirmTimeout))
		}
	})
}
