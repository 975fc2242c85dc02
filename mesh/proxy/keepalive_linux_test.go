package proxy

import (
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestAllSocketsWatchTheirPeer(t *testing.T) {
	w := newWorld(t)
	out := w.caller(db)
	w.through(out.dial())
	for _, c := range []*conn{w.openConns()[0], out.openConns()[0]} {
		c.mu.Lock()
		for i := range 2 {
			must(c.sockets[i].SyscallConn()).Control(func(fd uintptr) {
				get := func(level, name int) int { return must(unix.GetsockoptInt(int(fd), level, name)) }
				if got := [...]int{
					get(unix.SOL_SOCKET, unix.SO_KEEPALIVE), get(unix.IPPROTO_TCP, unix.TCP_KEEPIDLE),
					get(unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT),
				}; got != [...]int{1, 10, 20000} {
					t.Errorf("socket %d of %+v has %v", i, c.service, got)
				}
			})
		}
		c.mu.Unlock()
	}
}

func TestLostPeerTimesOutAndSlowReaderDoesNot(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	connect := func(timeout time.Duration) (*socket, *net.TCPConn) {
		c := keep(t, must(net.Dial("tcp", w.program.Addr().String())))
		s := must(w.sockets.wrap(c))
		s.keepAlive = newKeepAlive(c, timeout)
		return s, w.accepted()
	}
	const size = 16 << 20
	toSlow, slow := connect(2 * time.Second)
	go func() { toSlow.Write(make([]byte, size)); toSlow.Close() }()

	toLost, lost := connect(4 * time.Second)
	must(lost.SyscallConn()).Control(func(fd uintptr) {
		dropAll := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
		if err := unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &dropAll); err != nil {
			t.Error(err)
		}
	})
	toLost.Write([]byte("anybody there?"))
	if _, err := toLost.Read(make([]byte, 1)); !errors.Is(err, unix.ETIMEDOUT) {
		t.Errorf("the lost peer: %v", err)
	}
	if n, err := io.Copy(io.Discard, slow); n != size || err != nil {
		t.Errorf("the slow reader got %d bytes, %v", n, err)
	}
}
