package proxy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

func newSockets() (*sockets, error) {
	fd, err := unix.Eventfd(0, unix.EFD_NONBLOCK|unix.EFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("creating an eventfd: %w", err)
	}
	all := &sockets{turns: os.NewFile(uintptr(fd), "turns")}
	all.rawTurn, err = all.turns.SyscallConn()
	return all, err
}

func (all *sockets) close() { all.turns.Close() }

// yield lets every goroutine run whose socket is ready. The runtime looks at the network only when nothing is runnable,
// so runtime.Gosched would let one bulk transfer hold up all other connections, and the arrival of a deny.
func (all *sockets) yield() {
	rung := false
	_ = all.rawTurn.Read(func(fd uintptr) bool {
		count := [8]byte{1}
		if rung {
			_, _ = unix.Read(int(fd), count[:])
			return true
		}
		rung = true
		_, err := unix.Write(int(fd), count[:])
		return err != nil
	})
}

// ignoringEINTR repeats a read or write that a signal interrupted. The count is never negative.
func ignoringEINTR(call func() (int, error)) (int, error) {
	for {
		if n, err := call(); !errors.Is(err, unix.EINTR) {
			return max(n, 0), err
		}
	}
}

// receive tries one read. Even after a short read the next one is not skipped: an end or a reset that arrived together
// with the data raises no event of its own.
func (s *socket) receive(fd uintptr) bool {
	b := s.all.get(readSizes[s.class])
	n, err := ignoringEINTR(func() (int, error) {
		n, _, err := unix.Recvfrom(int(fd), b.room[:readSizes[s.class]], 0) // read would pass the file layer first
		return n, err
	})
	if n > 0 {
		b.data, s.in, s.class = b.room[:n], b, 0
		for s.class < len(readSizes)-1 && n >= readSizes[s.class] {
			s.class++
		}
		return true
	}
	b.release()
	if errors.Is(err, unix.EAGAIN) {
		s.streak = 0
		return false
	}
	// The kernel reports a reset once. If the writer got it, the reader sees what looks like a clean end.
	s.sending.Lock()
	defer s.sending.Unlock()
	if err == nil && !errors.Is(s.writeErr, unix.EPIPE) {
		err = s.writeErr
	}
	if s.readErr = io.EOF; err != nil {
		s.readErr = &net.OpError{Op: "read", Err: err}
	}
	return true
}

// awaitEnd waits until the other side has ended its direction, or until the read deadline. It reads nothing.
func (s *socket) awaitEnd() {
	_ = s.raw.Read(func(fd uintptr) bool {
		for {
			n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}, 0)
			if !errors.Is(err, unix.EINTR) {
				return n > 0
			}
		}
	})
}

func (s *socket) send(fd uintptr) bool {
	s.sending.Lock()
	defer s.sending.Unlock()
	for len(s.out) > 0 && s.writeErr == nil {
		n, err := ignoringEINTR(func() (int, error) {
			return unix.SendmsgN(int(fd), s.out, nil, nil, unix.MSG_NOSIGNAL)
		})
		if errors.Is(err, unix.EAGAIN) {
			return false
		}
		s.out, s.writeErr = s.out[n:], err
	}
	return true
}

// flush waits until the kernel has sent what was written, because a reset discards the rest.
func (s *socket) flush() {
	_ = s.raw.Write(func(fd uintptr) bool {
		if unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, 1) != nil {
			return true
		}
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLOUT}}, 0)
		return n > 0 || err != nil && !errors.Is(err, unix.EINTR)
	})
}

// originalDestination asks the kernel's connection tracking which address a client dialled.
func originalDestination(c net.Conn) (netip.AddrPort, error) {
	raw, err := c.(syscall.Conn).SyscallConn()
	if err != nil {
		return netip.AddrPort{}, err
	}
	// An IPv4 client of an IPv6 listener is tracked as IPv4. The option has the same number in both families.
	level, is4 := unix.SOL_IPV6, addrPort(c.LocalAddr()).Addr().Is4()
	if is4 {
		level = unix.SOL_IP
	}
	var sockaddr [unix.SizeofSockaddrInet6]byte
	var errno syscall.Errno
	size := uint32(len(sockaddr))
	err = raw.Control(func(fd uintptr) {
		_, _, errno = unix.Syscall6(unix.SYS_GETSOCKOPT, fd, uintptr(level), unix.SO_ORIGINAL_DST,
			uintptr(unsafe.Pointer(&sockaddr)), uintptr(unsafe.Pointer(&size)), 0)
	})
	if err != nil {
		return netip.AddrPort{}, err
	} else if errno != 0 {
		return netip.AddrPort{}, fmt.Errorf("reading the connection's original destination: %w", errno)
	}
	addr := netip.AddrFrom16([16]byte(sockaddr[8:]))
	if is4 {
		addr = netip.AddrFrom4([4]byte(sockaddr[4:]))
	}
	return netip.AddrPortFrom(addr, binary.BigEndian.Uint16(sockaddr[2:])), nil
}
