package controller

import (
	"sync"
	"time"
)

// barrierTime is how long a group waits for its slowest call.
const barrierTime = time.Second

// barrier makes calls that overlap return together. The API server answers a backlog of new resources one by one, and
// each record would then cost every member a Raft commit and an audit sync of its own. Records that arrive together
// share them. A call that overlaps with no other does not wait. The zero value is ready for use.
type barrier struct {
	mu      sync.Mutex
	current *barrierGroup // nil: the next call begins a group
}

type barrierGroup struct {
	running  int
	released chan struct{}
}

// do calls f. It returns when all calls of the group have ended, or barrierTime after the first of them did.
func (b *barrier) do(f func() error) error {
	b.mu.Lock()
	if b.current == nil {
		b.current = &barrierGroup{released: make(chan struct{})}
	}
	g := b.current
	g.running++
	b.mu.Unlock()

	err := f()

	b.mu.Lock()
	g.running--
	last := g.running == 0
	b.mu.Unlock()
	if !last {
		select {
		case <-g.released:
		case <-time.After(barrierTime):
		}
	}
	b.release(g)
	return err
}

func (b *barrier) release(g *barrierGroup) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.current == g {
		b.current = nil
		close(g.released)
	}
}
