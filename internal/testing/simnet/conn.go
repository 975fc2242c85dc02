package simnet

import (
	"bytes"
	"io"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// conn is one end of a connection. Its buffer has no limit, so a write never waits.
type conn struct {
	host *Host
	port int
	made Direction
	peer *conn
	wake retry.Signal // something that Read waits for has changed

	incoming  []segment
	heldUntil time.Time
	deadline  time.Time
	err       error // set once it is closed or reset
}

type segment struct {
	data []byte // nil: the other end has closed
	due  time.Time
}

// segmentSize splits large writes, so that a fault can come in the middle of a snapshot.
const segmentSize = 1400

func newConn(h *Host, port int, d Direction) *conn {
	return &conn{host: h, port: port, made: d, wake: retry.NewSignal()}
}

func (c *conn) belongsTo(host string, d Direction) bool {
	return c.host.name == host && c.peer.host != c.host && c.made&d != 0
}

func (c *conn) abort() {
	if c.err == nil {
		c.err = syscall.ECONNRESET
	}
	c.wake.Notify()
}

func (c *conn) send(data []byte) {
	n := c.host.net
	delay := n.latency + n.upTo(n.latency+n.between(c.host.name, c.peer.host.name).Delay)
	c.peer.incoming = append(c.peer.incoming, segment{data, time.Now().Add(delay)})
	c.peer.wake.Notify()
}

func (c *conn) Write(b []byte) (int, error) {
	n := c.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if other := c.peer.host; n.hosts[other.name] != other {
		c.abort()
	}
	if c.err != nil {
		return 0, c.err
	}
	for part := range slices.Chunk(bytes.Clone(b), segmentSize) {
		c.send(part)
	}
	return len(b), nil
}

func (c *conn) Read(b []byte) (int, error) {
	for {
		n, again, err := c.poll(b)
		if n > 0 || err != nil || len(b) == 0 {
			return n, err
		}
		var due <-chan time.Time
		if !again.IsZero() {
			due = time.After(time.Until(again))
		}
		select {
		case <-c.wake:
		case <-due:
		}
	}
}

// poll reads what has arrived, or says when to try again. A zero time means only after a signal.
func (c *conn) poll(b []byte) (n int, again time.Time, err error) {
	network, now := c.host.net, time.Now()
	network.mu.Lock()
	defer network.mu.Unlock()
	switch {
	case c.err != nil:
		return 0, again, c.err
	case !c.deadline.IsZero() && !now.Before(c.deadline):
		return 0, again, os.ErrDeadlineExceeded
	case len(c.incoming) == 0 || network.between(c.peer.host.name, c.host.name).Drop:
		return 0, c.deadline, nil
	}
	next := &c.incoming[0]
	for _, due := range []time.Time{next.due, c.heldUntil} {
		if due.After(now) {
			if !c.deadline.IsZero() && c.deadline.Before(due) {
				due = c.deadline
			}
			return 0, due, nil
		}
	}
	if next.data == nil {
		return 0, again, io.EOF
	}
	n = copy(b, next.data)
	if next.data = next.data[n:]; len(next.data) == 0 {
		c.incoming = c.incoming[1:]
	}
	return n, again, nil
}

func (c *conn) Close() error {
	n := c.host.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if c.err == nil {
		c.send(nil)
	}
	c.err = net.ErrClosed
	c.wake.Notify()
	n.conns = slices.DeleteFunc(n.conns, func(other *conn) bool { return other == c })
	return nil
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.host.net.mu.Lock()
	defer c.host.net.mu.Unlock()
	c.deadline = t
	c.wake.Notify()
	return nil
}

func (c *conn) SetDeadline(t time.Time) error    { return c.SetReadDeadline(t) }
func (c *conn) SetWriteDeadline(time.Time) error { return nil }
func (c *conn) LocalAddr() net.Addr              { return c.host.address(c.port) }
func (c *conn) RemoteAddr() net.Addr             { return c.peer.host.address(c.peer.port) }
