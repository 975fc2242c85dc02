package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"runtime"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/api"
)

// turns runs a few handshakes at a time, in order of arrival. If thousands of returning agents began theirs together,
// all would finish after the clients' timeouts. With turns a handshake that has begun ends soon, and a waiting one has
// cost nothing yet.
type turns struct {
	taken  chan struct{}
	theirs chan struct{} // by members and admins, who have a line of their own
	second chan struct{} // for the second halves of those in taken, which a slow network may deliver together
	queued atomic.Int64  // how many connections wait
}

// maxWait is the longest wait for a turn. It is shorter than an agent's patience after an outage. Otherwise the head of
// a long line would always be about to give up, and every handshake would be wasted.
const maxWait = 20 * time.Second

// maxHello bounds a ClientHello, because thousands are in memory while they wait. Real ones have 2 KiB.
const maxHello = 16 << 10

var errLongHello = errors.New("the client's first TLS message is too long")

// newTurns allows enough handshakes to keep the processors busy.
func newTurns() *turns {
	n := 2 * runtime.GOMAXPROCS(0)
	return &turns{taken: make(chan struct{}, n), theirs: make(chan struct{}, n), second: make(chan struct{}, n)}
}

// A member that is starting completes startingBurst handshakes of agents and guests, and then startingRate a second.
// These few learn why it refuses them. Those of a whole fleet would take the processors that it needs to start.
const startingRate, startingBurst = 10, 100

var errStarting = errors.New("this member is starting, and has too many requests waiting")

// errLeft means that the client hung up while it waited.
var errLeft = errors.New("the client disconnected while waiting for its TLS handshake")

// turn is a connection that holds a turn from its ClientHello until the answer is made, and again while it works on
// what the client sends next. So a slow client delays nobody. Only the handshake's goroutine changes it.
type turn struct {
	net.Conn
	of     *turns
	queued func() error           // called when it has to wait
	begun  func(first bool) error // called when its turn has come; first: it claims to be a member or an admin

	held  chan struct{} // nil: no turn
	next  chan struct{} // the line for the rest of the handshake; nil: none
	began bool          // it has had a turn
	early int           // bytes read before that
}

// configure makes each handshake wait for its turn. Members and admins have their own line, because the cluster serves
// nobody without them.
func (t *turns) configure(c *tls.Config, starting func() bool) *tls.Config {
	c = c.Clone()
	attesting := forAttesting(c)
	early := rate.NewLimiter(startingRate, startingBurst)
	c.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		conn, ok := hello.Conn.(*turn)
		if !ok {
			return nil, nil
		}
		line := t.taken
		if slices.Contains(hello.SupportedProtos, api.ALPNRaft) ||
			slices.Contains(hello.SupportedProtos, api.ALPNMember) ||
			slices.Contains(hello.SupportedProtos, api.ALPNAdmin) {
			line = t.theirs
		} else if starting != nil && starting() && !early.Allow() {
			return nil, errStarting
		} else if slices.Contains(hello.SupportedProtos, api.ALPNAttest) {
			return attesting, conn.wait(hello.Context(), line)
		}
		return nil, conn.wait(hello.Context(), line)
	}
	return c
}

func (t *turn) wait(ctx context.Context, line chan struct{}) error {
	select {
	case line <- struct{}{}:
	default:
		if err := t.queued(); err != nil {
			return err
		}
		t.of.queued.Add(1)
		defer t.of.queued.Add(-1)
		select {
		case line <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		yield()
	}
	if t.held, t.began = line, true; line == t.of.taken {
		t.next = t.of.second
	}
	if hungUp(t.Conn) { // before another connection is evicted for it
		t.end()
		return errLeft
	}
	if err := t.begun(line == t.of.theirs); err != nil {
		t.end()
		return err
	}
	return nil
}

// end releases the turn.
func (t *turn) end() {
	if t.held != nil {
		<-t.held
		t.held = nil
	}
}

// finish is called after the handshake, and before anybody else uses the connection.
func (t *turn) finish() {
	t.end()
	t.next = nil
}

// yield lets everything run that is ready. The runtime prefers a goroutine that another has woken to one that the
// network has, so turns that follow each other would starve Raft's heartbeats and all that they have begun themselves.
func yield() { runtime.Gosched() }

// Read releases the turn, because the handshake now waits for the client.
func (t *turn) Read(b []byte) (int, error) {
	t.end()
	n, err := t.Conn.Read(b)
	if !t.began {
		if t.early += n; t.early > maxHello {
			return 0, errLongHello
		}
	}
	if t.next != nil && n > 0 {
		select {
		case t.next <- struct{}{}:
		default:
			t.next <- struct{}{} // nobody holds it while waiting for a client
			yield()
		}
		t.held = t.next
	}
	return n, err
}

// Write releases the turn, because the work is done, and a client that does not read can make a write block.
func (t *turn) Write(b []byte) (int, error) {
	t.end()
	return t.Conn.Write(b)
}

// hungUp reports whether the other side has closed a connection on which nothing is left to read.
func hungUp(c net.Conn) bool {
	sc, ok := c.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := sc.SyscallConn()
	if err != nil {
		return false
	}
	closed := false
	err = raw.Read(func(fd uintptr) bool {
		n, _, err := syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK|syscall.MSG_DONTWAIT)
		closed = n == 0 && err == nil || err != nil && !errors.Is(err, syscall.EAGAIN) && !errors.Is(err, syscall.EINTR)
		return true
	})
	return closed || err != nil
}
