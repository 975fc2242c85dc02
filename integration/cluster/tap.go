package cluster

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"

	"golang.org/x/sys/unix"
)

// Tap returns the packets that a member sends and receives from now on, one for each Read.
func (n *Net) Tap(name string) (io.ReadCloser, error) {
	n.mu.Lock()
	number := n.nodes[name]
	n.mu.Unlock()
	port, err := net.InterfaceByName(fmt.Sprintf("%s-%d", n.bridge, number))
	if err != nil {
		return nil, fmt.Errorf("tapping %s: %w", name, err)
	}
	// Without a protocol the socket receives nothing until it is bound, and so nothing of other interfaces.
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("tapping %s: %w", name, err)
	}
	// A packet that is dropped could be the one that a test must not find.
	if err = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 64<<20); err == nil {
		all := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ALL))
		err = unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: port.Index})
	}
	if err != nil {
		unix.Close(fd)
		return nil, fmt.Errorf("tapping %s: %w", name, err)
	}
	return os.NewFile(uintptr(fd), "tap of "+name), nil
}
