package proxy

import (
	"net"
	"time"

	"golang.org/x/sys/unix"
)

func setUserTimeout(c *net.TCPConn, d time.Duration) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(d.Milliseconds()))
		})
	}
}

// sendState reports whether the kernel holds written data, and whether that waits for a live peer to read. Where the
// kernel does not tell, as in gVisor, the connection counts as stalled.
func sendState(c *net.TCPConn) (outstanding, stalled bool) {
	var info *unix.TCPInfo
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { info, _ = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO) })
	}
	if info == nil || info.Snd_mss == 0 {
		return false, true
	}
	outstanding = info.Unacked > 0 || info.Notsent_bytes > 0
	// Probes counts the window probes that the peer has not answered.
	return outstanding, outstanding && (info.Unacked == 0 || info.Snd_wnd == 0) && info.Probes < 3
}
