package retry

import (
	"context"
	"sync"
	"time"
)

// LazyDeadline is a context with a timeout whose timer is set only when somebody waits. It is for calls that seldom
// do, and for which a timer would be a twentieth of the cost.
type LazyDeadline struct {
	parent context.Context
	at     time.Time

	mu      sync.Mutex
	timed   context.Context // nil until it is needed
	cancel  context.CancelFunc
	stopped bool
}

// WithLazyTimeout is like context.WithTimeout.
func WithLazyTimeout(parent context.Context, d time.Duration) *LazyDeadline {
	return &LazyDeadline{parent: parent, at: time.Now().Add(d)}
}

// Stop cancels the context.
func (c *LazyDeadline) Stop() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stopped = true; c.timed != nil {
		c.cancel()
	}
}

func (c *LazyDeadline) start() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.timed == nil {
		if c.timed, c.cancel = context.WithDeadline(c.parent, c.at); c.stopped {
			c.cancel()
		}
	}
	return c.timed
}

// Deadline sets the timer.
func (c *LazyDeadline) Deadline() (time.Time, bool) { return c.start().Deadline() }

// Done sets the timer.
func (c *LazyDeadline) Done() <-chan struct{} { return c.start().Done() }

// Err sets the timer.
func (c *LazyDeadline) Err() error { return c.start().Err() }

// Value asks the timed context once there is one. Package context finds it that way, and then needs no goroutine to
// cancel a child.
func (c *LazyDeadline) Value(key any) any {
	c.mu.Lock()
	ctx := c.timed
	c.mu.Unlock()
	if ctx == nil {
		ctx = c.parent
	}
	return ctx.Value(key)
}
