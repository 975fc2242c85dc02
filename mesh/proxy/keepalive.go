package proxy

import (
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// peerTimeout is how long a peer's kernel may stay silent. A program's own keep-alive reaches only the proxy beside it,
// so the proxy has to notice a lost node, and Linux's default for unacknowledged data is 15 minutes.
const peerTimeout = 20 * time.Second

// keepAlive ends a TCP connection whose peer has vanished: by keep-alive probes if it is idle, and by TCP_USER_TIMEOUT
// if data is under way.
//
// That option also ends a connection whose peer is alive and merely does not read, which a direct connection survives.
// So while written data is outstanding, a timer checks for a closed receive window and suspends the option meanwhile.
type keepAlive struct {
	conn    *net.TCPConn // nil: not TCP
	timeout time.Duration
	armed   atomic.Bool
	writing atomic.Bool

	mu      sync.Mutex
	stopped bool
}

func newKeepAlive(c net.Conn, timeout time.Duration) *keepAlive {
	k := &keepAlive{timeout: timeout}
	if k.conn, _ = c.(*net.TCPConn); k.conn != nil {
		_ = k.conn.SetKeepAliveConfig(
			net.KeepAliveConfig{Enable: true, Idle: timeout / 2, Interval: timeout / 10, Count: 5})
		setUserTimeout(k.conn, timeout)
	}
	return k
}

// setWriting is called before and after each write.
func (k *keepAlive) setWriting(writing bool) {
	if k.writing.Store(writing); writing {
		k.arm()
	}
}

func (k *keepAlive) arm() {
	if k.conn != nil && !k.armed.Swap(true) {
		time.AfterFunc(k.timeout/4, k.check)
	}
}

func (k *keepAlive) check() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.stopped {
		return
	}
	k.armed.Store(false)
	writing := k.writing.Load() // its data may not have reached the kernel yet
	outstanding, stalled := sendState(k.conn)
	if stalled {
		setUserTimeout(k.conn, 0)
	} else {
		setUserTimeout(k.conn, k.timeout)
	}
	if outstanding || writing {
		k.arm()
	}
}

// stop comes before a clean close, after which the kernel goes on sending to a slow reader by itself.
func (k *keepAlive) stop() {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.stopped = true; k.conn != nil {
		setUserTimeout(k.conn, 0)
	}
}
