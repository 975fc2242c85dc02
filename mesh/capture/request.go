// Package capture redirects a pod's TCP connections to its proxy, without any privilege in the pod. The proxy calls
// Request, which hands its network namespace to the node agent. The agent's Server checks whose namespace it is, and
// writes nftables rules there. The proxy then calls Test.
//
// Two more parts keep the proxy out of a program's sight. With Source, the program sees its caller's address. With
// Queue, a program's connect to a new destination ends only when the proxy's has.
//
// Any pod can declare a volume with the socket, so the agent trusts nothing in a request. A request can change only
// the caller's own namespace, and only by a user ID and port numbers.
package capture

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/mesh"
)

const (
	version    = 1
	maxMessage = 4096 // in either direction; two full lists of ports fit
	maxSkipped = 256

	requestTimeout = 15 * time.Second
	testTimeout    = 5 * time.Second
)

// request is sent as JSON, with the descriptor on its first byte. The client then closes its half of the connection.
// An agent refuses fields that it does not know, because it would capture otherwise than the proxy expects.
type request struct {
	Version      int      `json:"version"`
	UID          uint32   `json:"uid"` // in the pod's user namespace, which is also how nftables sees it
	Outbound     uint16   `json:"outbound"`
	Inbound      uint16   `json:"inbound"`
	Probe        uint16   `json:"probe"`
	SkipInbound  []uint16 `json:"skip_inbound"`
	SkipOutbound []uint16 `json:"skip_outbound"`
}

// reply comes with the descriptor of a Queue, if there is one. The kernel closes that for a proxy that expects none.
type reply struct {
	Captured bool   `json:"captured"`
	Error    string `json:"error,omitempty"`
}

func (r *request) validate() error {
	switch {
	case r.UID == 0 || r.UID == math.MaxUint32:
		return fmt.Errorf("the proxy cannot run as user %d, because all of that user's connections would bypass the "+
			"mesh. Set runAsUser: %d", r.UID, mesh.ProxyUser)
	case min(r.Outbound, r.Inbound, r.Probe) < 1024 ||
		r.Outbound == r.Inbound || r.Outbound == r.Probe || r.Inbound == r.Probe:
		return fmt.Errorf("the proxy's ports (%d, %d and %d) must all be different, and at least 1024. Check the "+
			"pod's annotation countersign.io/proxy-port, which sets the first of them",
			r.Outbound, r.Inbound, r.Probe)
	case max(len(r.SkipInbound), len(r.SkipOutbound)) > maxSkipped ||
		slices.Contains(r.SkipInbound, 0) || slices.Contains(r.SkipOutbound, 0):
		return fmt.Errorf("the list of skipped ports is invalid. Use ports between 1 and 65535, with at most %d in "+
			"each direction", maxSkipped)
	}
	return nil
}

func parseRequest(data []byte) (*request, error) {
	var head struct{ Version int }
	if err := json.Unmarshal(data, &head); err != nil {
		return nil, fmt.Errorf("reading the request: %.200v", err)
	}
	if head.Version != version {
		return nil, fmt.Errorf("the proxy's request has version %d, but this agent supports version %d. Use the same "+
			"release for the agent and the proxy", head.Version, version)
	}
	var r request
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	if err := d.Decode(&r); err != nil {
		return nil, fmt.Errorf("reading the request: %.200v", err)
	}
	if err := r.validate(); err != nil {
		return nil, err
	}
	return &r, nil
}

// RequestQueue asks the agent at socketPath to capture the connections of the caller's network namespace. It may be
// repeated, and open connections survive that. The connections of the caller's user are exempt, so root is refused.
// The caller must serve the pod's queue, which is nil if the agent or its kernel has none.
func RequestQueue(ctx context.Context, socketPath string, pod *mesh.Pod) (*Queue, error) {
	r := request{
		Version: version, UID: uint32(os.Geteuid()),
		Outbound: pod.OutboundPort(), Inbound: pod.InboundPort(), Probe: pod.ProbePort(),
		SkipInbound: pod.Uncaptured(), SkipOutbound: pod.SkipOutbound,
	}
	if err := r.validate(); err != nil {
		return nil, err
	}
	ns, err := os.Open("/proc/self/ns/net")
	if err != nil {
		return nil, fmt.Errorf("cannot open the pod's network namespace (%w). The mesh does not work in a sandbox "+
			"such as gVisor", err)
	}
	defer ns.Close()
	data, _ := json.Marshal(r) // no field can fail
	return exchange(ctx, socketPath, data, int(ns.Fd()))
}

func exchange(ctx context.Context, socketPath string, data []byte, fds ...int) (*Queue, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	c, err := new(net.Dialer).DialContext(ctx, "unix", socketPath)
	if err != nil {
		return nil, fmt.Errorf("cannot ask the node agent to redirect the pod's connections (%w). Check that the "+
			"agent is running, and that the CSI volume has the attribute %s: \"true\"", err, mesh.VolumeAttribute)
	}
	conn := c.(*net.UnixConn)
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	// The agent may refuse before it reads. Its reason is then worth more than the failed write.
	_, _, sendErr := conn.WriteMsgUnix(data, unix.UnixRights(fds...), nil)
	_ = conn.CloseWrite()
	var answer reply
	m, control := message{data: make([]byte, maxMessage)}, make([]byte, unix.CmsgSpace(4))
	defer m.close()
	n, controlBytes, _, _, err := conn.ReadMsgUnix(m.data, control)
	if err == nil {
		m.addDescriptors(control[:controlBytes])
		err = json.NewDecoder(io.MultiReader(bytes.NewReader(m.data[:n]), io.LimitReader(conn, maxMessage))).
			Decode(&answer)
	}
	if err != nil {
		return nil, fmt.Errorf("waiting for the node agent to redirect the pod's connections to the proxy: %w",
			errors.Join(ctx.Err(), sendErr, err))
	}
	if !answer.Captured {
		return nil, fmt.Errorf("the node agent did not redirect the pod's connections to the proxy: %s", answer.Error)
	}
	if len(m.fds) == 0 {
		return nil, nil
	}
	channel, err := packetConn(m.fds[0])
	if m.fds = m.fds[1:]; err != nil {
		return nil, fmt.Errorf("opening the agent's packet queue: %w", err)
	}
	return &Queue{channel}, nil
}

// Test returns nil if a connection in each IP family of the namespace arrives at the proxy's outbound listener, which
// must be serving. Only the user who called Request can pass it.
func Test(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, testTimeout)
	defer cancel()
	own, err := net.InterfaceAddrs()
	if err != nil {
		return fmt.Errorf("listing the pod's addresses: %w", err)
	}
	for _, addr := range loopbacks() {
		if addr.Is6() && !slices.ContainsFunc(own, func(a net.Addr) bool { return a.String() == "::1/128" }) {
			continue
		}
		to := netip.AddrPortFrom(addr, mesh.CapturedPort)
		if err := testAddress(ctx, to); err != nil {
			return fmt.Errorf("the test connection to %s was not redirected to the proxy (%w). Check that the pod "+
				"uses the node's kernel (not gVisor or Kata), and that nothing removes its nftables rules",
				to, err)
		}
	}
	return nil
}

func loopbacks() []netip.Addr {
	return []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback()}
}

func testAddress(ctx context.Context, to netip.AddrPort) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	got := make([]byte, len(mesh.Captured))
	if _, err := io.ReadFull(conn, got); err != nil {
		return errors.Join(ctx.Err(), err)
	}
	if string(got) != mesh.Captured {
		return errors.New("a program other than the proxy answered")
	}
	return nil
}
