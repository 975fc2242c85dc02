// Package hostclock reads the clocks of the machine that an agent runs on. The simulation and tests give each agent
// clocks of its own. Those travel in a context, so that package agent exports nothing for them.
package hostclock

import (
	"context"
	"sync/atomic"
	"time"
)

// Reading is what both clocks of a machine show at one moment.
type Reading struct {
	// Wall decides whether a certificate is valid. It has no monotonic reading, which comparisons would use instead.
	Wall time.Time
	// Steady is the clock of timers. It cannot be set, and it stands still during a suspend.
	Steady time.Time
}

// JumpSince returns how far the wall clock has jumped since the earlier reading. A suspend is a jump forward.
func (r Reading) JumpSince(earlier Reading) time.Duration {
	return r.Wall.Sub(earlier.Wall) - r.Steady.Sub(earlier.Steady)
}

type key struct{}

// With returns a context in which an agent calls read instead of asking the operating system.
func With(ctx context.Context, read func() Reading) context.Context {
	return context.WithValue(ctx, key{}, &read)
}

// Clock is safe for concurrent use. The zero value and nil read the operating system's clocks.
type Clock struct {
	read atomic.Pointer[func() Reading]
}

// Follow switches to the clocks that With has put into the context, if there are any.
func (c *Clock) Follow(ctx context.Context) {
	if read, ok := ctx.Value(key{}).(*func() Reading); ok {
		c.read.Store(read)
	}
}

// Read reads both clocks.
func (c *Clock) Read() Reading {
	if c != nil {
		if read := c.read.Load(); read != nil {
			return (*read)()
		}
	}
	now := time.Now()
	return Reading{Wall: now.Round(0), Steady: now}
}

// Now reads the wall clock.
func (c *Clock) Now() time.Time { return c.Read().Wall }
