package audit

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"
)

func TestPeerAckedIgnoresOnlyTheFIN(t *testing.T) {
	for unacknowledged, want := range map[string]bool{"": true, "x": false} {
		conn := dialSilentPeer(t)
		if _, err := conn.Write([]byte(unacknowledged)); err != nil {
			t.Fatalf("writing: %v", err)
		}
		if err := conn.CloseWrite(); err != nil {
			t.Fatalf("closing the sending half: %v", err)
		}

		if got := peerAcked(conn); got != want {
			t.Errorf("peerAcked with %q and the FIN unacknowledged = %v, want %v", unacknowledged, got, want)
		}
	}
}

// dialSilentPeer returns a connection whose peer drops every packet, and therefore acknowledges nothing.
func dialSilentPeer(t *testing.T) *net.TCPConn {
	t.Helper()
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatalf("listening: %v", err)
	}
	defer listener.Close()

	conn, err := net.DialTCP("tcp", nil, listener.Addr().(*net.TCPAddr))
	if err != nil {
		t.Fatalf("connecting: %v", err)
	}
	t.Cleanup(func() { conn.Close() })
	peer, err := listener.AcceptTCP()
	if err != nil {
		t.Fatalf("accepting: %v", err)
	}
	t.Cleanup(func() { peer.Close() })

	raw, err := peer.SyscallConn()
	if err != nil {
		t.Fatalf("getting the peer's socket: %v", err)
	}
	var optionErr error
	err = raw.Control(func(fd uintptr) { // packets are sent with a lower TTL
		optionErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MINTTL, 255)
	})
	if err != nil || optionErr != nil {
		t.Fatalf("making the peer drop packets: %v, %v", err, optionErr)
	}
	return conn
}
