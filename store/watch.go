package store

import (
	"context"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// maxPending is how many changes wait for a slow watcher before they become one Reset.
const maxPending = 4096

type watcher struct {
	pending []identity.Change // guarded by Store.mu
	wake    retry.Signal
}

func (w *watcher) add(changes []identity.Change) {
	if len(w.pending)+len(changes) > maxPending {
		w.pending = []identity.Change{{Revision: changes[len(changes)-1].Revision, Reset: true}}
	} else {
		w.pending = append(w.pending, changes...)
	}
	w.wake.Notify()
}

// Watch calls f with the changes of the state, in order, in batches, until ctx ends or the store is closed; the
// error says which. The first batch is a Reset and comes at once, so that a watcher reads all from there on, and
// misses nothing. The state that f reads is never older than the changes it was given. A watcher that falls too
// far behind gets a Reset in place of what it missed.
func (s *Store) Watch(ctx context.Context, f func([]identity.Change)) error {
	w := &watcher{wake: retry.NewSignal()}
	s.mu.Lock()
	w.add([]identity.Change{{Revision: s.view.revision, Reset: true}})
	s.watchers[w] = struct{}{}
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		delete(s.watchers, w)
		s.mu.Unlock()
	}()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-s.closed:
			return fmt.Errorf("%w: the store is closed", identity.ErrUnavailable)
		case <-w.wake:
		}
		s.mu.Lock()
		batch := w.pending
		w.pending = nil
		s.mu.Unlock()
		if ctx.Err() == nil {
			f(batch)
		}
	}
}

// publish makes applied changes visible to reads, and then known to watchers.
func (s *Store) publish(b batch) {
	changes, revision := b.changes, b.applied
	s.mu.Lock()
	defer s.mu.Unlock()
	notified := make([]identity.Change, 0, len(changes))
	for _, c := range changes {
		next := s.view.apply(c)
		// A command may save several records that watchers cannot tell apart.
		if c.cached == 0 || len(notified) == 0 || notified[len(notified)-1] != next {
			notified = append(notified, next)
		}
	}
	digests := append(s.view.digests, b.digests...)
	s.view.revision, s.view.sum, s.view.digests = revision, b.sum, digests[max(0, len(digests)-digestHistory):]
	if s.view.known.caughtUp(revision) {
		s.view.known = nil
		notified = append(notified, identity.Change{Revision: revision, Bundle: true, Members: true})
	}
	s.notifyWatchers(notified)
}

// replace swaps in a new view and sends watchers a Reset.
func (s *Store) replace(v *view) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if known := s.view.known; known != nil && !known.caughtUp(v.revision) {
		v.known = known
	}
	s.view = v
	s.notifyWatchers([]identity.Change{{Revision: v.revision, Reset: true}})
}

func (s *Store) notifyWatchers(changes []identity.Change) {
	if len(changes) == 0 {
		return
	}
	for w := range s.watchers {
		w.add(changes)
	}
}
