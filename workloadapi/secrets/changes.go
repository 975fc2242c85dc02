package secrets

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/internal/task/retry"
)

const (
	namesPerMessage = 100
	longestPause    = 30 * time.Second
)

// Run keeps one stream Changes to a member while there are followers, until ctx ends.
//
// No change is missed between two streams, because a member names each secret once when its watch begins.
func (s *Store) Run(ctx context.Context) error {
	select {
	case <-s.needed:
	case <-ctx.Done():
		return nil
	}
	pause := retry.Backoff{Min: 250 * time.Millisecond, Max: longestPause}
	s.source.WithMembers(ctx, func(error) {}, func(ctx context.Context, member grpc.ClientConnInterface) {
		for len(s.followedNames()) == 0 {
			select {
			case <-s.edited:
			case <-ctx.Done():
				return
			}
		}
		began := time.Now()
		err := s.followChanges(ctx, member)
		if ctx.Err() != nil {
			return
		}
		if time.Since(began) > longestPause {
			pause.Reset()
		}
		// A member that refuses the stream may still answer reads.
		s.log.Debug("cannot watch a member for changed secrets: polling instead", "error", api.FromStatus(err))
		if retry.Sleep(ctx, retry.Jitter(pause.Next())) {
			s.changed(s.followedNames(), false)
		}
	})
	return nil
}

// RunWithoutChanges replaces Run for an agent without a certificate, which members refuse the stream. It asks again
// about all followed names at intervals.
func (s *Store) RunWithoutChanges(ctx context.Context) error {
	select {
	case <-s.needed:
	case <-ctx.Done():
	}
	for retry.Sleep(ctx, retry.Jitter(longestPause)) {
		s.changed(s.followedNames(), false)
	}
	return nil
}

func (s *Store) followedNames() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.followed))
}

func (s *Store) setChanges(member grpc.ClientConnInterface) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changes = member
}

// followChanges returns when the stream fails.
func (s *Store) followChanges(ctx context.Context, member grpc.ClientConnInterface) error {
	ctx, cancel := context.WithCancel(ctx)
	var sending sync.WaitGroup
	defer sending.Wait()
	defer cancel()
	stream, err := secretv1.NewBrokerClient(member).Changes(ctx)
	if err != nil {
		return err
	}
	sending.Go(func() { _ = s.sendNames(ctx, stream) }) // Recv gets the reason
	defer s.setChanges(nil)
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		s.setChanges(member)
		s.changed(resp.Names, true)
	}
}

// sendNames keeps the member's list of names equal to the followed ones.
func (s *Store) sendNames(ctx context.Context, stream secretv1.Broker_ChangesClient) error {
	told := map[string]bool{}
	for {
		var watch []string
		forget := maps.Clone(told)
		for _, name := range s.followedNames() {
			if delete(forget, name); !told[name] {
				watch, told[name] = append(watch, name), true
			}
		}
		var errs []error
		maps.DeleteFunc(told, func(name string, _ bool) bool { return forget[name] })
		for part := range slices.Chunk(slices.Collect(maps.Keys(forget)), namesPerMessage) {
			errs = append(errs, stream.Send(&secretv1.ChangesRequest{Forget: part}))
		}
		for part := range slices.Chunk(watch, namesPerMessage) {
			errs = append(errs, stream.Send(&secretv1.ChangesRequest{Watch: part}))
		}
		if err := errors.Join(errs...); err != nil {
			return err
		}
		select {
		case <-s.edited:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// changed makes the followers of the names ask again. A member's word ends their backoff.
func (s *Store) changed(names []string, byMember bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range names {
		for e := range s.followed[name] {
			e.reads.request()
			if byMember {
				e.reads.endPause()
				if c, ok := e.anyFollower(); ok { // the next read may have to wait for many that hang
					s.awaitAnswer(c, e, time.Now())
				}
			}
			s.settle(e)
		}
	}
}
