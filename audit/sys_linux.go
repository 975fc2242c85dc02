package audit

import (
	"errors"
	"io"
	"math"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// Sync skips metadata that the log does not need, such as the modification time.
func (f osFile) Sync() error { return unix.Fdatasync(int(f.Fd())) }

// Allocate writes zeros if the file system does not support fallocate.
func (f osFile) Allocate(size int64) error {
	err := unix.Fallocate(int(f.Fd()), 0, 0, size)
	if errors.Is(err, unix.EOPNOTSUPP) {
		_, err = io.CopyN(f.File, zeros{}, size)
	}
	return err
}

type zeros struct{}

func (zeros) Read(p []byte) (int, error) { clear(p); return len(p), nil }

// fileSystem returns the total and the available bytes of the file system that holds dir, or 0 if it reports none.
func fileSystem(dir string) (size, free int64, err error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 0, 0, err
	}
	bytes := func(blocks uint64) int64 {
		return int64(min(blocks, math.MaxInt64/uint64(max(st.Frsize, 1)))) * int64(st.Frsize)
	}
	return bytes(st.Blocks), bytes(st.Bavail), nil
}

// limitUnacked detects a dead host by unacknowledged data, instead of after TCP's default of 15 minutes.
func limitUnacked(c *net.TCPConn, limit time.Duration) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(limit.Milliseconds()))
		})
	}
}

// peerAcked reports whether the peer's kernel has acknowledged all data and has not discarded it. A kernel discards
// data, and sends a reset, when a program closes a connection without reading it.
//
// The sending half of c must be closed. The kernel counts its FIN as one byte, which is left out here, because a
// collector can answer the end of the TLS stream before it has acknowledged the FIN.
func peerAcked(c *net.TCPConn) bool {
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}
	ok := false
	err = raw.Control(func(fd uintptr) {
		waiting, err := unix.IoctlGetInt(int(fd), unix.SIOCOUTQ)
		fault, err2 := unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_ERROR)
		ok = err == nil && err2 == nil && waiting <= 1 && fault == 0
	})
	return err == nil && ok
}
