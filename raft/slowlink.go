package raft

import (
	"net"
	"sync"
	"time"
)

// This file lets large messages cross slow links. DESIGN.md has the argument.

const (
	// writeChunk is the unit in which a request's progress is measured. Heartbeats and votes are smaller.
	writeChunk = 32 << 10
	// slowestLink is the rate, in bytes per second, down to which transfers succeed.
	slowestLink = 32 << 10
	// maxBuffered is how much the kernels and proxies between two members are assumed to hold.
	maxBuffered = 8 << 20
)

// drainTime is how long written bytes may still be on their way.
func drainTime(written int64) time.Duration {
	return time.Duration(min(written, maxBuffered)/slowestLink) * time.Second
}

// exchanges holds the connections on which the library sends its requests.
type exchanges struct {
	mu    sync.Mutex
	conns map[*exchangeConn]struct{}
}

func (e *exchanges) add(conn net.Conn, member string, timeout time.Duration) *exchangeConn {
	c := &exchangeConn{Conn: conn, all: e, member: member, timeout: timeout}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.conns == nil {
		e.conns = map[*exchangeConn]struct{}{}
	}
	e.conns[c] = struct{}{}
	return c
}

// unreachable withdraws the drain time of the requests to a member that has failed a heartbeat. A dead connection
// would otherwise keep the member waiting for minutes after its return.
func (e *exchanges) unreachable(member string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for c := range e.conns {
		if c.member == member {
			c.withdrawDrainTime()
		}
	}
}

// exchangeConn extends the library's fixed deadline for a request and its answer while a large request advances.
type exchangeConn struct {
	net.Conn
	all     *exchanges
	member  string
	timeout time.Duration

	mu       sync.Mutex // taken after that of all
	deadline time.Time  // without the drain time
	written  int64      // of the current request
}

// SetDeadline is called by the library before each request.
func (c *exchangeConn) SetDeadline(t time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.deadline, c.written = t, 0
	return c.Conn.SetDeadline(t)
}

func (c *exchangeConn) Write(p []byte) (done int, _ error) {
	for done < len(p) {
		n, err := c.Conn.Write(p[done:min(done+writeChunk, len(p))])
		done += n
		if err != nil {
			return done, err
		}
		c.advance(n)
	}
	return done, nil
}

func (c *exchangeConn) advance(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.written += int64(n)
	if c.written < writeChunk {
		return
	}
	if next := time.Now().Add(c.timeout); next.After(c.deadline) { // that of a snapshot may be later already
		c.deadline = next
	}
	_ = c.Conn.SetDeadline(c.deadline.Add(drainTime(c.written))) // on a closed connection, the next use fails too
}

func (c *exchangeConn) withdrawDrainTime() {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.Conn.SetDeadline(c.deadline) // on a closed connection, the next use fails too
}

func (c *exchangeConn) Close() error {
	c.all.mu.Lock()
	delete(c.all.conns, c)
	c.all.mu.Unlock()
	return c.Conn.Close()
}

// progressReader calls advanced each time that another readBuffer of bytes has arrived.
type progressReader struct {
	conn     net.Conn
	advanced func()
	read     int // since the last call of advanced
}

func (r *progressReader) Read(p []byte) (int, error) {
	n, err := r.conn.Read(p)
	r.read += n
	if r.read >= readBuffer {
		r.read = 0
		r.advanced()
	}
	return n, err
}
