//go:build !linux

package proxy

import (
	"context"
	"sync/atomic"
	"time"
)

// alarm rings within a second after a time has passed, by the wall clock or the monotonic one. It looks at the clocks
// every second, because Go's timers may stand still while the machine is suspended.
type alarm struct {
	at     atomic.Pointer[time.Time] // nil once it has rung
	closed <-chan struct{}
	close  func()
}

func newAlarm() (*alarm, error) {
	ctx, cancel := context.WithCancel(context.Background())
	return &alarm{closed: ctx.Done(), close: cancel}, nil
}

// set replaces the time at which the alarm rings.
func (a *alarm) set(at time.Time) { a.at.Store(&at) }

// wait returns true when the alarm rings, and false when it is closed.
func (a *alarm) wait() bool {
	for {
		select {
		case <-a.closed:
			return false
		case <-time.After(time.Second):
		}
		at, now := a.at.Load(), time.Now()
		if at != nil && (now.After(*at) || now.Round(0).After(*at)) && a.at.CompareAndSwap(at, nil) {
			return true
		}
	}
}
