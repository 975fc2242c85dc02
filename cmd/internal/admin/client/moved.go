package client

import (
	"errors"
	"net"
	"syscall"
	"time"

	"countersign.io/countersign/config"
)

// The admin socket has a former default path, and no link is left there, because containers mount that directory. So
// the command line looks in both places: runbooks name the former path, and so may a member's setting admin_socket.

// defaultSocket returns the socket of a member on this machine that has no setting admin_socket.
func defaultSocket() string { return orListening(config.DefaultAdminSocket, config.FormerAdminSocket) }

// namedSocket returns the socket that a path from a flag or the environment stands for.
func namedSocket(path string) string {
	if path != config.FormerAdminSocket {
		return path
	}
	return orListening(path, config.DefaultAdminSocket)
}

// orListening returns path, unless nothing listens there and something listens at other.
func orListening(path, other string) string {
	if mayListen(other) && !mayListen(path) {
		return other
	}
	return path
}

// mayListen is false only for a socket that is missing or that a dead process has left. A busy member, or one that this
// user may not call, must not be passed over.
func mayListen(path string) bool {
	c, err := net.DialTimeout("unix", path, time.Second)
	if err == nil {
		c.Close()
	}
	return !isMissing(path) && !errors.Is(err, syscall.ECONNREFUSED)
}
