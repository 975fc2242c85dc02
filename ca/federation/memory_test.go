package federation

import (
	"context"
	"fmt"
	"net"

	"google.golang.org/grpc/test/bufconn"
)

// memoryNetwork holds in-memory listeners by address, so that a test's timeouts can pass on synctest's clock. The
// addresses look like loopback ones, which the partners' certificates name.
type memoryNetwork map[string]*bufconn.Listener

type memoryListener struct {
	net.Listener
	addr net.Addr
}

func (l memoryListener) Addr() net.Addr { return l.addr }

func (n memoryNetwork) listen() net.Listener {
	l, addr := bufconn.Listen(1<<16), &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 8000 + len(n)}
	n[addr.String()] = l
	return memoryListener{l, addr}
}

func (n memoryNetwork) dial(ctx context.Context, _, addr string) (net.Conn, error) {
	if n[addr] == nil {
		return nil, fmt.Errorf("nothing listens at %s", addr)
	}
	return n[addr].DialContext(ctx)
}
