package workloadapi

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
)

// caller identifies the account that a new connection is charged to before attestation.
type caller struct {
	key   string
	uid   uint32
	inPod bool   // as far as its control group tells
	group string // outside of pods: the control group, which several users may be in
}

// user returns the account key that all callers with this uid share. The same uid inside and outside of pods counts as
// two users.
func (c caller) user() string {
	key := "user:" + strconv.FormatUint(uint64(c.uid), 10)
	if c.inPod {
		key += " in pods"
	}
	return key
}

// identifyPeer reads the peer's uid and control group. It does no more, because a client that is refused every time can
// trigger it thousands of times a second.
func identifyPeer(uc *net.UnixConn) (caller, error) {
	cred, err := peercred.Of(uc)
	if err != nil {
		return caller{}, err
	}
	c := caller{uid: cred.Uid}
	c.key = c.user() + " without a control group"
	// If the PID was reused, we read another control group. At worst one connection is then charged to the wrong
	// account.
	if group, err := attestor.CgroupsOf(int(cred.Pid)); err == nil {
		sum := sha256.Sum256(group)
		// The key has a hash, because the file has many lines, and the last path element, so that a log line identifies
		// the caller.
		c.key, c.inPod = "cgroup:"+hex.EncodeToString(sum[:8])+":"+lastElement(group), attestor.InPod(group)
		if !c.inPod {
			c.group = c.key
			c.key = c.user() + " in " + c.group
		}
	}
	return c, nil
}

// lastElement is the end of a cgroup file's last path, for people to read.
func lastElement(group []byte) string {
	group = bytes.TrimSpace(group)
	group = group[bytes.LastIndexByte(group, '/')+1:]
	return strconv.QuoteToASCII(string(group[max(0, len(group)-64):]))
}

// listener hands to gRPC only connections within the limits.
type listener struct {
	*socket
	server  *Server
	private *Private // nil: the node's public socket
}

// Accept closes connections that exceed a quota, which a client sees as Unavailable. An error means that the socket
// itself is broken or closed.
//
// A connection beyond its caller's rate is accepted, and waits in its first Read, which delays no other caller. It
// counts against the quota meanwhile, even if the client hangs up, so the quota bounds both the connections that wait
// and how fast a caller can open more. Its process is pinned before the wait, so its PID has no more time to be reused.
func (l *listener) Accept() (net.Conn, error) {
	for {
		uc, err := l.AcceptUnix()
		if err != nil {
			return nil, err
		}
		c := &conn{UnixConn: uc, server: l.server, private: l.private, debt: workOfConn, closed: make(chan struct{})}
		c.evidence.collecting = make(chan struct{}, 1)
		if l.admit(c) != nil {
			uc.Close()
			continue
		}
		return c, nil
	}
}

// admit counts the connection against its caller.
func (l *listener) admit(c *conn) error {
	if l.private != nil {
		return l.private.open(c)
	}
	who, err := l.server.identify(c.UnixConn)
	if err != nil {
		return err
	}
	return l.server.admit.open(c, who)
}

// conn is one connection and what is known of its caller.
type conn struct {
	*net.UnixConn
	server  *Server
	private *Private // the private socket that accepted it; nil: the public socket
	holder  holder   // guarded by admission.mu

	// debt is the work that has not been charged yet. Owned by the goroutine that reads, which is the one that taps
	// calls too.
	debt int
	// credit is how much of the coming work is discounted: see Server.Discount.
	credit atomic.Int64

	peer        atomic.Pointer[attestor.Peer] // set when the caller is pinned, which it is not on a private socket
	prefaceSeen atomic.Bool                   // the client's preface has arrived
	evidence    evidence
	memo        atomic.Value // see Server.Memo

	rejecting sync.Once // see requireIdentified

	closing sync.Once
	closed  chan struct{}
}

// Read throttles the caller in proportion to the work that it has caused. A delay costs other callers nothing, needs no
// memory, and gives the client no error to handle: its own socket just fills up.
func (c *conn) Read(b []byte) (int, error) {
	n, err := c.UnixConn.Read(b)
	c.debt += workOfRead + n/bytesPerWork
	if c.debt < minCharge {
		return n, err
	}

	wait := c.server.admit.chargeWork(c, c.discounted(c.debt))
	c.debt = 0
	if wait <= 0 {
		return n, err
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-timer.C:
		return n, err
	case <-c.closed:
		return 0, net.ErrClosed
	}
}

// tapCall counts a call before anything is done for it, so that calls reset at once are paid for too. It must
// not refuse: gRPC forgets to free the context of a call that a tap refuses until the connection ends.
func tapCall(ctx context.Context, _ *tap.Info) (context.Context, error) {
	if c, ok := connOf(ctx); ok {
		c.debt += workOfCall
	}
	return ctx, nil
}

// unchanged returns an error unless the caller is still the process that connected, running the same program. On a
// private socket, any process counts as the workload.
func (c *conn) unchanged() error {
	if c.private != nil {
		return nil
	}
	return c.peer.Load().Unchanged()
}

// SetDeadline also detects the end of the handshake: gRPC sets a deadline before it and clears the deadline after it.
func (c *conn) SetDeadline(t time.Time) error {
	c.prefaceSeen.Store(t.IsZero())
	return c.UnixConn.SetDeadline(t)
}

// Close releases the connection's resources. Calls in progress may still use the connection, and find their caller
// gone.
func (c *conn) Close() error {
	err := net.ErrClosed
	c.closing.Do(func() {
		close(c.closed)
		err = c.UnixConn.Close()
		c.server.admit.close(c)
		c.evidence.close()
		if p := c.peer.Load(); p != nil {
			err = errors.Join(err, p.Close())
		}
	})
	return err
}

// peerCredentials pins the caller in place of a TLS handshake (Workload Endpoint section 3.1: none may be asked
// for). It runs in a goroutine of the connection's own.
type peerCredentials struct{}

// authInfo leads from a call's context to its connection.
type authInfo struct {
	credentials.CommonAuthInfo
	conn *conn
}

func (authInfo) AuthType() string { return "unix-peer" }

func (peerCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, ok := raw.(*conn)
	if !ok {
		return nil, nil, fmt.Errorf("%w: the connection did not come through the Workload API socket. This is a bug "+
			"in the agent",
			identity.ErrInvalid)
	}
	info := authInfo{credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}, c}
	// If gRPC could reach the descriptor, it would read four socket options for channelz, which we do not serve.
	opaque := struct{ net.Conn }{c}
	if c.private != nil { // the socket identifies the caller
		return opaque, info, nil
	}
	p, err := attestor.PeerFromConn(c.UnixConn)
	if errors.Is(err, attestor.ErrPeerChanged) {
		c.server.log.Debug("the process that connected to the Workload API has exited", "error", err)
		return nil, nil, err
	}
	if err != nil {
		c.server.reportUnidentified(err)
		return opaque, info, nil // requireIdentified rejects its calls
	}
	c.peer.Store(p)
	select {
	case <-c.closed: // perhaps before Close could see the peer
		p.Close()
		return nil, nil, net.ErrClosed
	default:
	}
	return opaque, info, nil
}

func (peerCredentials) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, fmt.Errorf("%w: the Workload API's gRPC credentials can only be used by a server. This is a bug "+
		"in the calling program", identity.ErrInvalid)
}

func (peerCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "unix-peer"}
}

func (p peerCredentials) Clone() credentials.TransportCredentials { return p }

func (peerCredentials) OverrideServerName(string) error { return nil }

func connOf(ctx context.Context) (*conn, bool) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return nil, false
	}
	info, ok := p.AuthInfo.(authInfo)
	return info.conn, ok
}
