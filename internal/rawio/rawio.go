// Package rawio reads and writes non-blocking descriptors without telling the scheduler. An ordinary system call wakes
// the runtime's monitor thread after every idle moment, which costs more than a small message does.
package rawio

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Transfer makes the system call read, write, recvfrom or sendto. p must not be empty, and fd must never block: the
// whole process would wait for it at its next garbage collection. To read a Unix socket, use Conn.
func Transfer(call, fd uintptr, p []byte, flags uintptr) (int, syscall.Errno) {
	for {
		n, _, errno := syscall.RawSyscall6(call, fd, uintptr(unsafe.Pointer(&p[0])), uintptr(len(p)), flags, 0, 0)
		if errno == 0 {
			return int(n), 0
		} else if errno != unix.EINTR {
			return 0, errno
		}
	}
}

// Readable polls a descriptor without waiting.
func Readable(fd int) (bool, error) {
	poll, now := unix.PollFd{Fd: int32(fd), Events: unix.POLLIN}, unix.Timespec{}
	for {
		n, _, errno := syscall.RawSyscall6(unix.SYS_PPOLL, uintptr(unsafe.Pointer(&poll)), 1,
			uintptr(unsafe.Pointer(&now)), 0, 0, 0)
		if errno == 0 {
			return n != 0, nil
		} else if errno != unix.EINTR {
			return false, errno
		}
	}
}

// ordinaryEvery is how many reads may follow each other without a wait before one is an ordinary system call. That
// wakes the monitor, which then preempts a goroutine whose peer never stops sending.
const ordinaryEvery = 8

// Conn reads and writes a Unix stream socket by Transfer. Deadlines and Close work on the socket itself.
//
// A peer may attach descriptors to its bytes. The read that takes those bytes closes them, and that can block whatever
// the flags say. So Conn peeks first, and leaves such bytes to an ordinary system call.
type Conn struct {
	socket  net.Conn
	raw     syscall.RawConn
	in, out direction
}

type direction struct {
	mu     sync.Mutex
	try    func(uintptr) bool // a method value, kept so that no call allocates
	p      []byte             // what remains to be transferred
	n      int
	errno  syscall.Errno
	streak int  // reads since the last wait
	rights bool // the next bytes carry descriptors, and were not read
}

// New wraps a socket of package net.
func New(socket interface {
	net.Conn
	syscall.Conn
}) (*Conn, error) {
	raw, err := socket.SyscallConn()
	if err != nil {
		return nil, err
	}
	// Otherwise a peek skips an out-of-band byte, and the read drops it with its descriptors.
	var refused error
	err = raw.Control(func(fd uintptr) { refused = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_OOBINLINE, 1) })
	if err = errors.Join(err, refused); err != nil {
		return nil, err
	}
	c := &Conn{socket: socket, raw: raw}
	c.in.try, c.out.try = c.in.receive, c.out.send
	return c, nil
}

// Read implements io.Reader.
func (c *Conn) Read(p []byte) (int, error) {
	d := &c.in
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.streak++; d.streak%ordinaryEvery == 0 || len(p) == 0 {
		return c.socket.Read(p)
	}
	n, err := d.run(c.raw.Read, "read", p)
	if d.rights {
		return c.socket.Read(p)
	}
	if n == 0 && err == nil {
		err = io.EOF
	}
	return n, err
}

// Write implements io.Writer.
func (c *Conn) Write(p []byte) (int, error) {
	c.out.mu.Lock()
	defer c.out.mu.Unlock()
	return c.out.run(c.raw.Write, "write", p)
}

func (d *direction) run(whenReady func(func(uintptr) bool) error, op string, p []byte) (int, error) {
	d.p, d.n, d.errno, d.rights = p, 0, 0, false
	err := whenReady(d.try)
	d.p = nil
	if err == nil && d.errno != 0 {
		err = &net.OpError{Op: op, Err: os.NewSyscallError(op, d.errno)}
	}
	return d.n, err
}

func (d *direction) receive(fd uintptr) bool {
	n, rights, errno := peek(fd, d.p)
	if errno == unix.EAGAIN {
		d.streak = 0
		return false
	}
	if d.rights, d.errno = rights, errno; n > 0 && !rights {
		d.n, d.errno = Transfer(unix.SYS_RECVFROM, fd, d.p[:n], unix.MSG_DONTWAIT) // later bytes may carry some
		afterReceive(fd)
	}
	return true
}

// peek returns how many bytes a read into p would take, and whether they carry descriptors.
func peek(fd uintptr, p []byte) (n int, rights bool, _ syscall.Errno) {
	part := unix.Iovec{Base: &p[0]}
	part.SetLen(len(p))
	message := unix.Msghdr{Iov: &part, Iovlen: 1}
	for {
		n, _, errno := syscall.RawSyscall(unix.SYS_RECVMSG, fd, uintptr(unsafe.Pointer(&message)),
			unix.MSG_PEEK|unix.MSG_DONTWAIT)
		if errno == 0 {
			return int(n), message.Flags&unix.MSG_CTRUNC != 0, 0
		} else if errno != unix.EINTR {
			return 0, false, errno
		}
	}
}

func (d *direction) send(fd uintptr) bool {
	beforeSend()
	for len(d.p) > 0 && d.errno == 0 {
		n, errno := Transfer(unix.SYS_SENDTO, fd, d.p, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL)
		if errno == unix.EAGAIN {
			return false
		}
		d.p, d.n, d.errno = d.p[n:], d.n+n, errno
	}
	return true
}
