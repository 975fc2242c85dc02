package issuance

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// turns lets a few batches be worked on at a time, in order of arrival. If those of thousands of agents shared the
// processors, all would end late, some after their callers had left, and the member would answer probes and
// heartbeats as late. A batch that waits for its turn costs nothing.
type turns struct {
	room *semaphore.Weighted

	mu    sync.Mutex
	gates map[string]*gate // by the ID of an agent that waits
}

// gate lets one batch of an agent into the line at a time, so that its flood delays the others by one batch.
type gate struct {
	inLine  *semaphore.Weighted
	waiting int // guarded by turns.mu
}

const (
	// turnRoom is how many requests are worked on for each processor. They take it some 30 ms.
	turnRoom = 4 * identity.MaxBatch
	// callWeight is what a call costs beside its requests, in requests.
	callWeight = 2
	// turnLasts ends the turn of a batch that waits for an API server or a disk, so that it delays no other.
	turnLasts = 250 * time.Millisecond
)

func newTurns() *turns {
	return &turns{room: semaphore.NewWeighted(int64(turnRoom * runtime.GOMAXPROCS(0))), gates: map[string]*gate{}}
}

// take waits for the turn of an agent's batch of n requests, at most identity.MaxBatch.
func (t *turns) take(ctx context.Context, agent string, n int) (end func(), waited bool, err error) {
	weight := int64(n + callWeight)
	if waited = !t.room.TryAcquire(weight); waited {
		if err := t.wait(ctx, agent, weight); err != nil {
			return nil, true, fmt.Errorf("waiting behind other requests for SVIDs: %w", err)
		}
		runtime.Gosched() // or the runtime runs this batch before all that the network has brought meanwhile
	}
	release := sync.OnceFunc(func() { t.room.Release(weight) })
	over := time.AfterFunc(turnLasts, release)
	return func() { over.Stop(); release() }, waited, nil
}

func (t *turns) wait(ctx context.Context, agent string, weight int64) error {
	t.mu.Lock()
	g := t.gates[agent]
	if g == nil {
		g = &gate{inLine: semaphore.NewWeighted(1)}
		t.gates[agent] = g
	}
	g.waiting++
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if g.waiting--; g.waiting == 0 {
			delete(t.gates, agent)
		}
	}()
	if err := g.inLine.Acquire(ctx, 1); err != nil {
		return err
	}
	defer g.inLine.Release(1)
	return t.room.Acquire(ctx, weight)
}

// awaitTurn waits for the turn of an agent's batch. Steps 1 and 2 are repeated after a wait, because the agent may have
// been banned meanwhile, or this member cut off.
func (s *Service) awaitTurn(ctx context.Context, who rpc.Call, n int) (end func(), err error) {
	end, waited, err := s.turns.take(ctx, who.Agent.ID, n)
	if err != nil || !waited {
		return end, err
	}
	if err = s.cfg.Ready(); err == nil {
		_, err = s.cfg.Access.LiveAgent(who.Caller)
	}
	if err != nil {
		end()
		return nil, err
	}
	return end, nil
}
