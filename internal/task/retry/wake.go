package retry

import "sync"

// Signal tells the one loop that receives from it that there is work. Notifications that arrive while the loop is busy
// merge into one, which stays pending.
type Signal chan struct{}

// NewSignal returns a Signal with no notification pending.
func NewSignal() Signal { return make(Signal, 1) }

// Notify wakes the loop. It never blocks, and does nothing on a nil Signal.
func (s Signal) Notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// Broadcast tells any number of waiters that some state has changed. The zero value is ready for use.
//
// No notification stays pending. A waiter must therefore call Changed before it reads the state, or do both under the
// lock that guards the state.
type Broadcast struct {
	mu sync.Mutex
	ch chan struct{} // nil if Changed was not called since the last Notify
}

// Changed returns a channel that the next Notify closes.
func (b *Broadcast) Changed() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ch == nil {
		b.ch = make(chan struct{})
	}
	return b.ch
}

// Notify wakes all current waiters.
func (b *Broadcast) Notify() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ch != nil {
		close(b.ch)
		b.ch = nil
	}
}

// Closed reports whether a channel is closed, without waiting. Nothing may ever be sent on the channel.
func Closed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
