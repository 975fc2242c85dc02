package secrets

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// maxWatched bounds the names of one stream. An agent holds no more secrets than that, and refuses further ones.
	maxWatched = 16384
	// maxStreams bounds the streams of one agent. A further one ends the oldest, whose connection is probably dead.
	maxStreams  = 2
	maxAnnounce = 1000 // names in one message
)

type changesStream = grpc.BidiStreamingServer[secretv1.ChangesRequest, secretv1.ChangesResponse]

// watcher is one Changes stream.
type watcher struct {
	caller rpc.Caller
	end    context.CancelCauseFunc
	wake   retry.Signal // holds one element while pending may have names
	// watchers.mu guards these. pending is a subset of names, so an agent that does not read costs nothing more.
	names, pending map[string]bool
	waiting        map[string]*Principal // for some of the names, the follower that was refused last
}

// watchers holds this member's streams. The zero value has none.
type watchers struct {
	mu      sync.Mutex
	byAgent map[string][]*watcher // oldest first
	byName  map[string]map[*watcher]bool
	stopped error
}

// Changes tells an agent about which names to ask again. It grants nothing, and so asks no policy.
func (s *Service) Changes(stream changesStream) error {
	if err := s.cfg.Ready(); err != nil {
		return err
	}
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	w := &watcher{
		caller: rpc.CallOf(ctx).Caller, end: end, wake: retry.NewSignal(),
		names: map[string]bool{}, pending: map[string]bool{}, waiting: map[string]*Principal{},
	}
	if err := s.watchers.add(w); err != nil {
		return err
	}
	defer s.watchers.remove(w)
	if _, err := s.cfg.Access.LiveAgent(w.caller); err != nil { // Apply did not see this stream until now
		return err
	}
	// Recv and Send block until this handler returns, so they must not keep it from returning.
	go func() { end(s.receive(ctx, stream, w)) }()
	go func() { end(s.announce(ctx, stream, w)) }()
	expiry := rpc.NewExpiry(s.cfg.Now, w.caller.ServedUntil)
	defer expiry.Stop()
	for ctx.Err() == nil {
		select {
		case <-expiry.C:
			if expiry.Reached() {
				return fmt.Errorf("%w: the SVID of this connection has expired. Reconnect with a renewed SVID",
					identity.ErrUnavailable)
			}
		case <-ctx.Done():
		}
	}
	if err := context.Cause(ctx); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

func (s *Service) receive(ctx context.Context, stream changesStream, w *watcher) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := s.cfg.RPC.PaceSecrets(ctx, rpc.CallOf(ctx), 1+(len(req.Watch)+len(req.Forget))/64); err != nil {
			return err
		}
		if len(req.Watch) > maxWatched || len(req.Forget) > maxWatched {
			return errTooManyNames
		}
		// One workload's bad name must not end the stream of its whole node. It never changes, so nothing is missed.
		watch := slices.DeleteFunc(req.Watch, func(name string) bool { return len(name) > secret.MaxNameBytes })
		if err := s.watchers.update(w, watch, req.Forget); err != nil {
			return err
		}
	}
}

var errTooManyNames = fmt.Errorf("%w: an agent may watch at most %d secrets", identity.ErrExhausted, maxWatched)

func (s *Service) announce(ctx context.Context, stream changesStream, w *watcher) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-w.wake:
		}
		for names := range slices.Chunk(s.watchers.takePending(w), maxAnnounce) {
			if err := stream.Send(&secretv1.ChangesResponse{Names: names}); err != nil {
				return err
			}
		}
	}
}

func (x *watchers) add(w *watcher) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.stopped != nil {
		return x.stopped
	}
	if x.byAgent == nil {
		x.byAgent, x.byName = map[string][]*watcher{}, map[string]map[*watcher]bool{}
	}
	id := w.caller.ID.String()
	all := append(x.byAgent[id], w)
	for _, old := range all[:max(len(all)-maxStreams, 0)] {
		old.end(fmt.Errorf("%w: this stream was closed, because the agent opened too many newer streams. If this "+
			"repeats, check whether a cloned machine runs the same agent",
			identity.ErrUnavailable))
	}
	x.byAgent[id] = all
	return nil
}

func (x *watchers) remove(w *watcher) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for name := range w.names {
		x.forget(w, name)
	}
	w.names = nil
	id := w.caller.ID.String()
	x.byAgent[id] = slices.DeleteFunc(x.byAgent[id], func(o *watcher) bool { return o == w })
	if len(x.byAgent[id]) == 0 {
		delete(x.byAgent, id)
	}
}

// update forgets first, so that a name in both lists is watched anew.
func (x *watchers) update(w *watcher, watch, forget []string) error {
	x.mu.Lock()
	defer x.mu.Unlock()
	if w.names == nil { // it was removed
		return context.Canceled
	}
	for _, name := range forget {
		x.forget(w, name)
	}
	for _, name := range watch {
		if !w.names[name] && len(w.names) == maxWatched {
			return errTooManyNames
		}
		if x.byName[name] == nil {
			x.byName[name] = map[*watcher]bool{}
		}
		w.names[name], x.byName[name][w] = true, true
		w.notify(name)
	}
	return nil
}

// forget needs mu.
func (x *watchers) forget(w *watcher, name string) {
	delete(w.names, name)
	delete(w.pending, name)
	delete(w.waiting, name)
	if delete(x.byName[name], w); len(x.byName[name]) == 0 {
		delete(x.byName, name)
	}
}

// notify needs watchers.mu.
func (w *watcher) notify(name string) {
	w.pending[name] = true
	delete(w.waiting, name) // every follower now asks again
	w.wake.Notify()
}

func (x *watchers) takePending(w *watcher) (names []string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	names = slices.Collect(maps.Keys(w.pending))
	w.pending = map[string]bool{}
	return names
}

// notify wakes the watchers of the names that a prefix covers. An exact name costs no scan.
func (x *watchers) notify(prefix string) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for w := range x.byName[prefix] {
		w.notify(prefix)
	}
	if prefix[len(prefix)-1] != '/' {
		return
	}
	for name, all := range x.byName {
		if secret.Covers(prefix, name) {
			for w := range all {
				w.notify(name)
			}
		}
	}
}

func (x *watchers) all() (out []*watcher) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, streams := range x.byAgent {
		out = append(out, streams...)
	}
	return out
}

// Apply wakes the watchers that the changes concern, and ends the streams of agents that are no longer served.
func (s *Service) Apply(changes []identity.Change) {
	recheck, everyName := false, false
	for _, c := range changes {
		recheck = recheck || c.Reset || c.AgentGone || c.Bundle || c.KubeCluster != "" || c.Revocation != ""
		switch {
		case c.Reset:
			everyName = true
		case c.OldEntry != nil || c.NewEntry != nil:
			everyName = everyName || s.mayDenyByName(c.OldEntry) || s.mayDenyByName(c.NewEntry)
		case c.Secret != "":
			s.watchers.notify(c.Secret)
		case c.SecretPolicy != "":
			s.watchers.notify(c.SecretPolicy)
		}
	}
	if everyName {
		s.watchers.notify(secret.Root)
	}
	if !recheck {
		return
	}
	for _, w := range s.watchers.all() {
		if _, err := s.cfg.Access.LiveAgent(w.caller); err != nil {
			w.end(err)
		}
	}
}

// EndAll ends every stream, so that the agents move to another member. If last is set, it admits no more.
func (s *Service) EndAll(why error, last bool) {
	if last {
		s.watchers.mu.Lock()
		s.watchers.stopped = why
		s.watchers.mu.Unlock()
	}
	for _, w := range s.watchers.all() {
		w.end(why)
	}
}
