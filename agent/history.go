package agent

import (
	"fmt"
	"slices"
	"time"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// This file keeps a lagging member from removing identities or restoring ended ones. Each response of a member is valid
// as of a revision, which is a position in the cluster's history. The agent prefers members that have reached the
// newest revision that it has seen. If there is none, it uses a lagging member for renewals, but ignores that member's
// refusals and its view of newer entries.

// errLags replaces a refusal by a lagging member.
var errLags = fmt.Errorf("%w: the only member that can be used lags behind the others", identity.ErrUnavailable)

const (
	// othersFirst is how long the agent waits for other members after a lagging one has answered.
	othersFirst = 2 * time.Second
	// maxPast bounds cache.past.
	maxPast = 4096
)

// recordRevision records a revision that a member reported, and the sequence of any bundle that came with it.
func (l *link) recordRevision(revision, sequence uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.revision, l.sequence = max(l.revision, revision), max(l.sequence, sequence)
}

// known returns the newest revision seen, and the newest pushed bundle sequence. A bundle that came with the agent's
// own SVID does not count, because it carries no revision.
func (l *link) known() (revision, sequence uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.revision, l.sequence
}

// isNewHistory reports whether a push belongs to a different history, because the cluster was recovered.
func (l *link) isNewHistory(m *nodev1.SyncResponse) bool {
	revision, sequence := l.known()
	return m.Revision < revision && identity.Recovered(sequence, sequenceOf(m))
}

// sequenceOf is that of the bundle in a push; zero: there is none.
func sequenceOf(m *nodev1.SyncResponse) uint64 {
	return m.GetState().GetBundles().GetOwn().GetSequence()
}

// beginHistory starts a new history at revision, and discards all knowledge of earlier revisions.
func (a *Agent) beginHistory(revision uint64) {
	a.link.mu.Lock()
	a.link.revision, a.link.sequence = revision, 0
	a.link.mu.Unlock()
	a.cache.resetRevisions(revision)
}

// caughtUp records a member's revision, and whether the member still lags.
func (a *Agent) caughtUp(s *session, revision, sequence uint64) {
	if known, _ := a.link.known(); revision >= known {
		s.lags.Store(false)
	}
	a.link.recordRevision(revision, sequence)
}

// verdict turns a lagging member's refusal of a workload into a temporary error.
func (s *session) verdict(err error) error {
	if err != nil && s.lags.Load() && !transient(err) {
		return fmt.Errorf("%w: it says: %v", errLags, err)
	}
	return err
}

// knownRevision returns the newest revision known to affect the workload. A response decided at an older one is out of
// date.
func (w *workload) knownRevision() uint64 {
	r := max(w.minRevision, w.ended)
	for i := range w.svids {
		r = max(r, w.svids[i].EntryRevision)
	}
	return r
}

// lost reports whether now lacks an entry that before had.
func lost(before, now []identity.X509SVID) bool {
	return slices.ContainsFunc(before, func(was identity.X509SVID) bool {
		return !slices.ContainsFunc(now, func(is identity.X509SVID) bool { return is.EntryID == was.EntryID })
	})
}

func (c *cache) knownRevisionOf(w *workload) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return w.knownRevision()
}

// resetRevisions continues at a lower revision. A newer entry is not part of this history, so it gets revision 0, which
// no entry has. The member then reports a change, even after a restart of the agent.
func (c *cache) resetRevisions(revision uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.past)
	for _, w := range c.byKey {
		w.minRevision, w.ended = 0, 0
		if w.knownRevision() <= revision {
			continue
		}
		w.svids = slices.Clone(w.svids)
		for i := range w.svids {
			if w.svids[i].EntryRevision > revision {
				w.svids[i].EntryRevision = 0
			}
		}
		c.save(w.key)
	}
}

// recordEnd records the revision at which a workload lost its identity, for its next request.
func (c *cache) recordEnd(key string, revision uint64) {
	if revision == 0 {
		return
	}
	if len(c.past) >= maxPast {
		clear(c.past)
	}
	c.past[key] = max(c.past[key], revision)
}
