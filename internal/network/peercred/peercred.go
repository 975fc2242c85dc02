// Package peercred asks the kernel who is at the other end of a Unix socket.
package peercred

import (
	"errors"
	"fmt"
	"math"
	"net"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// Simulated is a connection of the simulation's network in memory, which has no kernel to ask.
type Simulated struct {
	net.Conn
	Peer unix.Ucred
}

// Of returns the user and process that connected, even if the socket was passed on since.
func Of(c net.Conn) (unix.Ucred, error) {
	if s, ok := c.(Simulated); ok {
		return s.Peer, nil
	}
	uc, ok := c.(*net.UnixConn)
	if !ok {
		return unix.Ucred{}, fmt.Errorf("reading the caller's credentials: the connection (%T) is not a Unix socket", c)
	}
	raw, err := uc.SyscallConn()
	if err != nil {
		return unix.Ucred{}, fmt.Errorf("reading the caller's credentials: %w", err)
	}
	var cred *unix.Ucred
	ctlErr := raw.Control(func(fd uintptr) {
		cred, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	})
	if err := errors.Join(ctlErr, err); err != nil {
		return unix.Ucred{}, fmt.Errorf("reading the caller's credentials: %w", err)
	}
	return *cred, nil
}

// LoginUID returns the user whose login session a peer belongs to. The kernel keeps it across sudo and su, and unlike
// SUDO_USER it is not the process's own statement. It is not known for a service, which has no session, nor for a
// process that /proc does not show, such as one in another PID namespace.
func LoginUID(peer unix.Ucred) (uid uint32, known bool) {
	raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/loginuid", peer.Pid))
	if err != nil {
		return 0, false
	}
	n, err := strconv.ParseUint(string(raw), 10, 32)
	return uint32(n), err == nil && n != math.MaxUint32
}
