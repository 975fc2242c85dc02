package node

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"sync"

	"golang.org/x/sys/unix"
)

// Tap keeps the packets that pass the interfaces of a node: all that its pods send to each other.
type Tap struct {
	file *os.File

	mu   sync.Mutex // guards seen
	seen [][]byte
}

// Tap begins to listen to the node's own network. The caller closes the tap soon, because it keeps all in memory.
func (n *Node) Tap() (*Tap, error) {
	all := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ALL))
	var fd int
	if err := n.Enter(func() (err error) {
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, int(all))
		return err
	}); err != nil {
		return nil, fmt.Errorf("tapping the node's network: %w", err)
	}
	t := &Tap{file: os.NewFile(uintptr(fd), "tap")}
	// A packet that is dropped could be the one that a test must not find.
	if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 64<<20); err != nil {
		t.Close()
		return nil, fmt.Errorf("tapping the node's network: %w", err)
	}
	go func() {
		buf := make([]byte, 1<<16)
		for {
			size, err := t.file.Read(buf)
			if err != nil {
				return
			}
			t.mu.Lock()
			t.seen = append(t.seen, bytes.Clone(buf[:size]))
			t.mu.Unlock()
		}
	}()
	return t, nil
}

// Saw reports whether a packet so far held the text.
func (t *Tap) Saw(text string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.ContainsFunc(t.seen, func(packet []byte) bool { return bytes.Contains(packet, []byte(text)) })
}

// SawTo reports whether a packet to this address held the text.
func (t *Tap) SawTo(to netip.Addr, text string) bool {
	const ethernetHeader = 14
	destination := ethernetHeader + 16
	if to.Is6() {
		destination = ethernetHeader + 24
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.ContainsFunc(t.seen, func(packet []byte) bool {
		return len(packet) > destination && bytes.HasPrefix(packet[destination:], to.AsSlice()) &&
			bytes.Contains(packet, []byte(text))
	})
}

// Close ends listening.
func (t *Tap) Close() error { return t.file.Close() }
