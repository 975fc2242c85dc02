package directory

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/lookup"
	"countersign.io/countersign/server/calls/rpc"
)

// maxStreams bounds the streams of one agent. It needs one, but its last may linger, and two of its pods overlap.
const maxStreams = 4

// Resolve answers an agent about its own kube cluster. The stream ends when the agent is banned or evicted, when the
// SVID of its connection expires, and when this member cannot list the cluster: another member may be able to.
func (s *Service) Resolve(stream grpc.BidiStreamingServer[meshv1.ResolveRequest, meshv1.ResolveResponse]) error {
	who := rpc.CallOf(stream.Context())
	if who.Agent.KubeCluster == "" {
		return fmt.Errorf("%w: agent %s cannot serve the mesh, because it was not attested as a Kubernetes node. "+
			"Configure it to attest with its pod's token (attest.kube)", identity.ErrDenied, who.Agent.ID)
	}
	l, release, err := s.use(who.Agent.KubeCluster)
	if err != nil {
		return err
	}
	defer release()
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	defer s.countStream(who.Agent.ID, &end)()
	expiry := rpc.NewExpiry(s.cfg.Now, who.ServedUntil)
	defer expiry.Stop()

	// Serve has its own goroutine, so that a stuck agent cannot keep the stream open. It ends when the handler returns.
	served := make(chan error, 1)
	for first := true; ; first = false {
		recheck, progress := s.recheck.Changed(), l.progress.Changed()
		if _, err := s.cfg.Access.LiveAgent(who.Caller); err != nil {
			return err
		}
		// A lapse concerns every member, so another would be no better. The stream stays open and carries the problem,
		// and the agent then gets its answers as soon as the cluster is joined again.
		if err := l.unusable(); err != nil && !errors.Is(err, errcode.ErrJoinLapsed) {
			return err
		}
		if first {
			go func() { served <- lookup.Serve(stream, l.view, lookup.MaxAgentKeys) }()
		}
		select {
		case <-recheck:
		case <-progress:
		case err := <-served:
			return err
		case <-l.ctx.Done():
			return context.Cause(l.ctx)
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-expiry.C:
			if expiry.Reached() {
				return rpc.ErrExpired
			}
		}
	}
}

// countStream ends an agent's oldest stream if it has too many.
func (s *Service) countStream(agent string, end *context.CancelCauseFunc) (done func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if open := s.streams[agent]; len(open) == maxStreams {
		(*open[0])(fmt.Errorf("%w: agent %s has opened more than %d service lookup streams, so the oldest one was "+
			"closed. If this repeats, check whether a cloned machine runs the same agent",
			identity.ErrExhausted, agent, maxStreams))
		removeOne(s.streams, agent, open[0])
	}
	s.streams[agent] = append(s.streams[agent], end)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		removeOne(s.streams, agent, end)
	}
}
