// Package stall notices operations that hang. A disk, an HSM or a KMS can stop answering without returning an error.
package stall

import (
	"fmt"
	"slices"
	"sync"
	"time"
)

// Monitor tracks the operations that are in progress. The zero value is ready, and it is safe for concurrent use.
type Monitor struct {
	mu      sync.Mutex
	running []*operation // the oldest first
}

type operation struct {
	what  string
	began time.Time
}

// Begin records the start of an operation, such as "a write to the Raft log". Call end when the operation returns.
func (m *Monitor) Begin(what string) (end func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	op := &operation{what, time.Now()}
	m.running = append(m.running, op)
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.running = slices.DeleteFunc(m.running, func(other *operation) bool { return other == op })
	}
}

// Oldest returns the operation that has been running longest. Its age is zero if none is running.
func (m *Monitor) Oldest() (what string, age time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.running) == 0 {
		return "", 0
	}
	return m.running[0].what, time.Since(m.running[0].began)
}

// Check returns an error if an operation has been running for longer than limit.
func (m *Monitor) Check(limit time.Duration) error {
	if what, age := m.Oldest(); age > limit {
		return fmt.Errorf("%s has hung for %v", what, age.Round(time.Second))
	}
	return nil
}
