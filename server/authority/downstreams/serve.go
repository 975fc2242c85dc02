package downstreams

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"countersign.io/countersign/api/delta"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// maxLinks bounds the streams of one site: one for each member that has led it lately.
	maxLinks = 16
	// readyEvery is how often a stream checks that this member is not cut off. Nothing announces that.
	readyEvery = time.Second
)

// link is one site's stream. Questions are numbered, and an answer also serves for all earlier ones.
type link struct {
	opened   time.Time
	wanted   atomic.Uint64 // the latest question, sent or not
	asked    retry.Signal
	answer   atomic.Pointer[downstreamv1.Enforcement]
	answered retry.Broadcast
}

var errStopping = fmt.Errorf("%w: this member is stopping. Use another member", identity.ErrUnavailable)

// Follow sends a site the revocations, from the moment at which this cluster has a name.
func (s *Service) Follow(stream downstreamv1.Revocations_FollowServer) error {
	select {
	case <-s.stopped: // a site that received anything would take the attempt for a working stream
		return errStopping
	default:
	}
	id, k := rpc.CallOf(stream.Context()).ID.String(), &link{opened: time.Now(), asked: retry.NewSignal()}
	if err := s.addLink(id, k); err != nil {
		return err
	}
	defer s.removeLink(id, k)
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	// gRPC interrupts both when the handler returns, so a site that does not read cannot keep its stream.
	go func() { end(k.receive(stream)) }()
	go func() { end(s.send(ctx, k, stream)) }()
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-s.stopped:
		return errStopping
	}
}

func (s *Service) send(ctx context.Context, k *link, stream downstreamv1.Revocations_FollowServer) error {
	if err := s.awaitName(ctx); err != nil {
		return err
	}
	sendPart := func(part *meshv1.Revocations) error {
		return stream.Send(&downstreamv1.FollowResponse{Cluster: uint64(s.cfg.State.ClusterName()), Revocations: part})
	}
	var sender delta.Sender
	var asked uint64
	sent := new(revocation.Set) // none of the state's, so that an empty set is sent too
	tick := time.NewTicker(readyEvery)
	defer tick.Stop()
	for ctx.Err() == nil {
		changed, question := s.changed.Changed(), k.wanted.Load() // before the set that the question is about
		if err := s.cfg.Ready(); err != nil {
			return err
		}
		if set := s.cfg.State.Revocations(); set != sent {
			if err := sender.Send(set, s.cfg.Now(), sendPart); err != nil {
				return err
			}
			sent = set
		}
		if question != asked {
			if err := stream.Send(&downstreamv1.FollowResponse{Question: question}); err != nil {
				return err
			}
			asked = question
		}
		select {
		case <-changed:
		case <-k.asked:
		case <-tick.C:
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

func (s *Service) awaitName(ctx context.Context) error {
	return s.await(ctx, func() bool { return s.cfg.State.ClusterName() != 0 })
}

// receive takes one answer for each question, so a site cannot keep this member busy.
func (k *link) receive(stream downstreamv1.Revocations_FollowServer) error {
	for {
		e, err := stream.Recv()
		if err != nil {
			return err
		}
		if e.Question <= k.answer.Load().GetQuestion() || e.Question > k.wanted.Load() {
			return fmt.Errorf("%w: the downstream cluster sent an unexpected reply (to status request %d). This is "+
				"probably a bug in Countersign",
				identity.ErrInvalid, e.Question)
		}
		e.ProtoReflect().SetUnknown(nil) // it is passed on to other members
		k.answer.Store(e)
		k.answered.Notify()
	}
}

// ask returns nil if ctx ends before the site answers.
func (k *link) ask(ctx context.Context) *downstreamv1.Enforcement {
	question := k.wanted.Add(1)
	k.asked.Notify()
	for {
		answered := k.answered.Changed()
		if e := k.answer.Load(); e.GetQuestion() >= question {
			return e
		}
		select {
		case <-answered:
		case <-ctx.Done():
			return nil
		}
	}
}

func (s *Service) addLink(id string, k *link) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.links[id]) >= maxLinks {
		return fmt.Errorf("%w: downstream cluster %s already has %d connections to this member for receiving "+
			"revocations, which is the limit. Check whether several clusters use that ID",
			identity.ErrExhausted, id, maxLinks)
	}
	s.links[id] = append(s.links[id], k)
	return nil
}

func (s *Service) removeLink(id string, k *link) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.left[id].IsZero() || time.Since(k.opened) >= stableTime {
		s.left[id] = time.Now()
	}
	s.links[id] = slices.DeleteFunc(s.links[id], func(other *link) bool { return other == k })
	if len(s.links[id]) == 0 {
		delete(s.links, id)
	}
}
