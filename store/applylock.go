package store

import "sync"

// applyLock is a mutex whose holder can see that somebody waits. A holder that unlocks and locks again comes after
// that waiter, which a sync.Mutex alone does not promise.
type applyLock struct {
	next sync.Mutex // held by the first waiter
	held sync.Mutex
}

func (l *applyLock) Lock() {
	l.next.Lock()
	defer l.next.Unlock()
	l.held.Lock()
}

func (l *applyLock) Unlock() { l.held.Unlock() }

// wanted tells the holder whether another goroutine waits for the lock.
func (l *applyLock) wanted() bool {
	if !l.next.TryLock() {
		return true
	}
	l.next.Unlock()
	return false
}
