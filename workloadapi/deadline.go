package workloadapi

import (
	"context"
	"sync"
	"time"
)

// lazyDeadline is a context with a timeout whose timer is set only when somebody waits. Most calls are answered from
// memory, and a timer would be a twentieth of their cost.
type lazyDeadline struct {
	parent context.Context
	at     time.Time

	mu      sync.Mutex
	timed   context.Context // nil until it is needed
	cancel  context.CancelFunc
	stopped bool
}

// withLazyTimeout is like context.WithTimeout.
func withLazyTimeout(parent context.Context, d time.Duration) *lazyDeadline {
	return &lazyDeadline{parent: parent, at: time.Now().Add(d)}
}

// stop cancels the context.
func (c *lazyDeadline) stop() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped = true; c.timed != nil {
		c.cancel()
	}
}

func (c *lazyDeadline) start() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.timed == nil {
		if c.timed, c.cancel = context.WithDeadline(c.parent, c.at); c.stopped {
			c.cancel()
		}
	}
	return c.timed
}

func (c *lazyDeadline) Deadline() (time.Time, bool) { return c.start().Deadline() }
func (c *lazyDeadline) Done() <-chan struct{}       { return c.start().Done() }
func (c *lazyDeadline) Err() error                  { return c.start().Err() }

// Value asks the timed context once there is one. Package context finds it that way, and then needs no goroutine to
// cancel a child.
func (c *lazyDeadline) Value(key any) any {
	c.mu.Lock()
	ctx := c.timed
	c.mu.Unlock()
	if ctx == nil {
		ctx = c.parent
	}
	return ctx.Value(key)
}
