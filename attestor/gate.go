package attestor

import (
	"context"
	"sync"
)

// gate admits one inspection per name at a time. A caller can make a system call block forever, for example on a dead
// network file system, and such a call holds a thread. The gate limits that to one thread per pod or user. Only
// inspections of the same pod or user wait, until their contexts end.
type gate struct {
	mu   sync.Mutex
	busy map[string]chan struct{} // closed when the current inspection leaves
}

func (g *gate) enter(ctx context.Context, name string) error {
	for {
		g.mu.Lock()
		inside, ok := g.busy[name]
		if !ok {
			if g.busy == nil {
				g.busy = make(map[string]chan struct{})
			}
			g.busy[name] = make(chan struct{})
		}
		g.mu.Unlock()
		if !ok {
			return nil
		}
		select {
		case <-inside:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (g *gate) leave(name string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	close(g.busy[name])
	delete(g.busy, name)
}
