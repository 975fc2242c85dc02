//go:build !linux

package proxy

import (
	"net"
	"time"
)

// Only Linux has TCP_USER_TIMEOUT.

func setUserTimeout(*net.TCPConn, time.Duration) {}

func sendState(*net.TCPConn) (outstanding, stalled bool) { return false, false }
