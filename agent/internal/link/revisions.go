package link

import (
	"fmt"

	"countersign.io/countersign/agent/internal/fault"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// This file keeps a lagging member from removing identities or restoring ended ones. Each response of a member is valid
// as of a revision, which is a position in the cluster's history. The agent prefers members that have reached the
// newest revision that it has seen. If there is none, it uses a lagging member for renewals, but ignores that member's
// refusals and its view of newer entries.

// ErrLags replaces a refusal by a lagging member.
var ErrLags = fmt.Errorf("%w: the only usable member lags behind the rest of the CA cluster. Try again shortly. If "+
	"this continues, check that the agent can reach the other members",
	identity.ErrUnavailable)

// RecordRevision records a revision that a member reported, and the sequence of any bundle that came with it.
func (l *Link) RecordRevision(revision, sequence uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.revision, l.sequence = max(l.revision, revision), max(l.sequence, sequence)
}

// known returns the newest revision seen, and the newest pushed bundle sequence. A bundle that came with the agent's
// own SVID does not count, because it carries no revision.
func (l *Link) known() (revision, sequence uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.revision, l.sequence
}

// IsNewHistory reports whether a push belongs to a different history, because the cluster was recovered.
func (l *Link) IsNewHistory(m *nodev1.SyncResponse) bool {
	revision, sequence := l.known()
	return m.Revision < revision && identity.Recovered(sequence, SequenceOf(m))
}

// SequenceOf returns the sequence of the bundle in a push; zero: there is none.
func SequenceOf(m *nodev1.SyncResponse) uint64 {
	return m.GetState().GetBundles().GetOwn().GetSequence()
}

// ResetRevision forgets the revisions seen so far, and continues at the given one.
func (l *Link) ResetRevision(revision uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.revision, l.sequence = revision, 0
}

// ObserveRevision records a member's revision, and whether the member still lags.
func (l *Link) ObserveRevision(s *Session, revision, sequence uint64) {
	if known, _ := l.known(); revision >= known {
		s.lags.Store(false)
	}
	l.RecordRevision(revision, sequence)
}

// SoftenRefusal turns a lagging member's refusal of a workload into a temporary error.
func (s *Session) SoftenRefusal(err error) error {
	if err != nil && s.lags.Load() && !fault.Transient(err) {
		return fmt.Errorf("%w. The lagging member's answer may be out of date: %v", ErrLags, err)
	}
	return err
}
