package dev

import (
	"cmp"
	"fmt"
	"net"
	"strconv"
	"sync"

	"countersign.io/countersign/identity"
)

// The addresses that dev uses while they are free.
const (
	DefaultListen      = "127.0.0.1:18443"
	DefaultHealth      = "127.0.0.1:18080"
	DefaultAgentHealth = "127.0.0.1:18081"
)

const anyPort = "127.0.0.1:0"

// ports keeps listeners open until the member and the agent take them. If a port were closed in between, another dev
// that starts at the same time could choose it too.
type ports struct {
	mu   sync.Mutex
	open map[string]net.Listener // by address
}

// openPorts binds the three addresses, and writes the ports that it got back to d.
func (d *Domain) openPorts() (*ports, error) {
	p := &ports{open: map[string]net.Listener{}}
	for _, port := range []struct {
		flag    string
		address *string
		usual   string
	}{
		{"--listen", &d.Listen, DefaultListen},
		{"--health", &d.Health, DefaultHealth},
		{"--agent-health", &d.AgentHealth, DefaultAgentHealth},
	} {
		bound, err := p.bind(port.flag, cmp.Or(*port.address, port.usual))
		if err != nil && *port.address == "" {
			bound, err = p.bind(port.flag, anyPort)
		}
		if err != nil {
			p.close()
			return nil, err
		}
		*port.address = bound
	}
	return p, nil
}

// bind returns the address with the port that the kernel chose in place of port 0.
func (p *ports) bind(flag, address string) (string, error) {
	host, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	if err != nil {
		return "", fmt.Errorf("%w: %s %q must be host:port, such as %s", identity.ErrInvalid, flag, address, anyPort)
	}

	l, err := net.Listen("tcp", address)
	if err != nil {
		return "", fmt.Errorf("cannot open the port of %s: %w. Choose another address, or omit the flag", flag, err)
	}

	address = net.JoinHostPort(host, strconv.Itoa(l.Addr().(*net.TCPAddr).Port))
	p.open[address] = l
	return address, nil
}

// take is like net.Listen, but first hands out the listener that is already open.
func (p *ports) take(network, address string) (net.Listener, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if l, ok := p.open[address]; ok {
		delete(p.open, address)
		return l, nil
	}
	return net.Listen(network, address)
}

// close closes the listeners that nobody has taken.
func (p *ports) close() {
	for _, l := range p.open {
		l.Close()
	}
}
