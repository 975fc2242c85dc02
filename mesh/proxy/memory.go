package proxy

import (
	"bytes"
	"sync"
)

// What a connection occupies between messages, once it has carried full-sized ones: goroutine stacks, TLS state and
// the kernel's sockets. HTTP/2 adds its frame buffers and header tables.
const (
	connectionMemory = 56 << 10
	http2Memory      = 96 << 10
)

// headerMemory estimates what a parsed header takes. A path is kept as it was sent, decoded and folded.
func headerMemory(size, fields int) int64 { return int64(3*size + 96*fields) }

// headMeter charges a connection for the HTTP/1 head and trailers that are written to it.
type headMeter struct {
	conn          *conn
	used, charged int64
}

func (m *headMeter) Write(p []byte) (int, error) {
	const included = 8 << 10 // in connectionMemory, so that ordinary requests pass when the budget is full
	m.used += headerMemory(len(p), bytes.Count(p, []byte("\n")))
	if due := m.used - included - m.charged; due > 0 {
		if !m.conn.p.memory.charge(m.conn, due) {
			m.conn.row.add(func(s *ServiceStats) { s.Limited++ })
			return 0, errHeadTooLarge
		}
		m.charged += due
	}
	return len(p), nil
}

func (m *headMeter) release() {
	if m.charged > 0 {
		m.conn.p.memory.charge(m.conn, -m.charged)
	}
	m.used, m.charged = 0, 0
}

// memoryBudget shares out Limits.Memory. Neither one direction nor one caller can take all of it.
type memoryBudget struct {
	limit int64 // zero: none

	mu                sync.Mutex // taken last
	inbound, outbound int64
	bySource          map[string]int64
}

// charge adds n bytes to the connection's account if there is room. A negative n returns them.
func (b *memoryBudget) charge(c *conn, n int64) bool {
	if b.limit == 0 {
		return true
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.chargeLocked(c, n)
}

// release returns all that the connection holds.
func (b *memoryBudget) release(c *conn) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.chargeLocked(c, -c.memory)
}

func (b *memoryBudget) chargeLocked(c *conn, n int64) bool {
	n = max(n, -c.memory) // a stream can be cut after its connection was released
	direction, source := &b.outbound, int64(0)
	if !c.service.Outbound {
		direction, source = &b.inbound, b.bySource[c.service.Peer]+n
	}
	if n > 0 && (b.inbound+b.outbound+n > b.limit || *direction+n > b.limit/8*7 || source > b.limit/4*3) {
		return false
	}
	*direction += n
	c.memory += n
	if source > 0 {
		b.bySource[c.service.Peer] = source
	} else if !c.service.Outbound {
		delete(b.bySource, c.service.Peer)
	}
	return true
}
