package sockopt

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// BindWithoutPort leaves the choice of the source port to connect. Unlike bind, that can share a port with connections
// to other addresses, and reuse one that is in TIME_WAIT.
func BindWithoutPort(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_BIND_ADDRESS_NO_PORT, 1) // bind works without it
	})
}

// AckWithFirstData holds back the last ACK of the TCP handshake until the first write, for at most 200 ms. The server
// then finds the client's first bytes as soon as it accepts the connection. Use it only if the client speaks first.
func AckWithFirstData(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUICKACK, 0) // connect works without it
	})
}
