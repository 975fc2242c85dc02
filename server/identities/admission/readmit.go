package admission

import (
	"context"
	"reflect"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// After a long outage every agent attests again, and its record would be written with nothing new but the time. That
// write has two more effects, which readmit keeps:
//
//   - It follows every ban and eviction in the log. A read barrier does so too.
//   - It tells rotations that an earlier process may have handed out SVIDs of which this one knows nothing. So only a
//     process that knows the record's revision goes without a write. A new process does not know it, and neither does
//     one that another has replaced meanwhile.
//
// The revision is no credential. The evidence is verified in full either way.

// readmit is admit, but writes nothing if the record is up to date and has the revision that the agent knows.
func (s *Service) readmit(ctx context.Context, a identity.Agent, revision uint64) (identity.Agent, error) {
	if s.unchanged(a, revision) == nil {
		return s.admit(ctx, a)
	}
	rpc.About(ctx, a.ID)
	// Without a leader this member decides by its own state, as RecordAgent does.
	if err := s.catchUp(ctx); err != nil && !rpc.NoLeader(err) {
		return a, err
	}
	if old := s.unchanged(a, revision); old != nil {
		return *old, nil
	}
	return s.admit(ctx, a)
}

// unchanged returns the agent's record if it needs no write. It returns nil in every other case, a ban included, and so
// leaves all refusals to admit.
func (s *Service) unchanged(a identity.Agent, revision uint64) *identity.Agent {
	old, ok := s.cfg.State.Agent(a.ID)
	if !ok || revision == 0 || old.Revision != revision {
		return nil
	}
	// Take over what the store sets. Every other field must be equal, also one that is added later.
	a.AttestedAt, a.FirstAt, a.SeenAt = old.AttestedAt, old.FirstAt, old.SeenAt
	a.Revision, a.Generation, a.Later = old.Revision, old.Generation, old.Later
	same := reflect.DeepEqual(&a, old)
	shutOut := s.cfg.Access.CheckAgent(old) != nil ||
		old.KubeNode != "" && s.cfg.State.NodeBanned(old.KubeCluster, old.KubeNode)
	tokenDue := old.Provider != "" && s.cfg.Now().Sub(old.AttestedAt) > instanceTokenAge/2 // see Renew
	if !same || shutOut || tokenDue {
		return nil
	}
	return old
}

// catchUp waits until this member has every write that was acknowledged before the call, or fails after refreshTime.
func (s *Service) catchUp(ctx context.Context) error {
	return s.barrier.wait(ctx, s.cfg.ReadBarrier, refreshTime)
}

// sharedBarrier lets one read barrier serve many callers, because each costs round trips between all members. A caller
// never joins one that has begun, which could miss a write.
type sharedBarrier struct {
	mu      sync.Mutex
	next    *barrierRound // has not begun; nil: nobody waits for one
	running bool
}

type barrierRound struct {
	done     chan struct{}
	deadline time.Time // that of its last caller; guarded by sharedBarrier.mu until it begins
	err      error     // set before done is closed
}

func (b *sharedBarrier) wait(ctx context.Context, barrier func(context.Context) error, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	b.mu.Lock()
	if b.next == nil {
		b.next = &barrierRound{done: make(chan struct{})}
	}
	round := b.next
	round.deadline = time.Now().Add(limit)
	if !b.running {
		b.running = true
		go b.run(barrier)
	}
	b.mu.Unlock()
	select {
	case <-round.done:
		return round.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// run ends when nobody waits.
func (b *sharedBarrier) run(barrier func(context.Context) error) {
	for {
		b.mu.Lock()
		round := b.next
		b.next, b.running = nil, round != nil
		b.mu.Unlock()
		if round == nil {
			return
		}
		ctx, cancel := context.WithDeadline(context.Background(), round.deadline)
		round.err = barrier(ctx)
		cancel()
		close(round.done)
	}
}
