// Package peercred asks the kernel who is at the other end of a Unix socket.
package peercred

import (
	"errors"
	"fmt"
	"net"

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
