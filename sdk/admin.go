package sdk

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/mesh/proxy/feed"
)

// adminTimeout limits a call that has no deadline, which a member that hangs would otherwise hold forever.
const adminTimeout = 15 * time.Second

func errClosed() error { return status.Error(codes.Canceled, "sdk: the Workload is closed") }

// AdminConn returns a connection to the members of the Workload's own cluster, for the clients of package
// countersign.io/countersign/api/admin/v1. The Workload's SPIFFE ID needs an admin role. Each address is a member's
// host:port, and names are looked up anew for every connection. AdminConn fails only if an address is invalid or none
// is given.
//
// Beside the given addresses, the connection uses those that the agent has learned from the cluster. It therefore keeps
// working after all the given members have been replaced.
//
// The connection verifies and chooses members as the command countersign does. It connects at the first call, follows
// renewals and rotations, and ends when the Workload is closed. It is safe for concurrent use, so create it once.
// While the agent is away, it can stay with its member, but cannot connect to another.
//
// Every error of a call is a gRPC status. A unary call without a deadline gets one of 15 seconds. A call is never
// repeated: after Unavailable or DeadlineExceeded its change may have been made, and the next call tries another member
// first. A stream stays with its member, and ends at the latest when the SVID with which it began expires. If the
// member stops answering, the stream ends with Unavailable after about 30 seconds.
func (w *Workload) AdminConn(members ...string) (grpc.ClientConnInterface, error) {
	if len(members) == 0 {
		return nil, errors.New("sdk: AdminConn needs the address of at least one member")
	}
	for _, address := range members {
		if err := typed.Address(address, "8443"); err != nil {
			return nil, fmt.Errorf("sdk: invalid member address %q: %w", identity.RedactURL(address), err)
		}
	}
	return w.admins.open(slices.Clone(members)), nil
}

// adminConns holds the results of AdminConn, to renew them with the SVID and to close them with the Workload.
type adminConns struct {
	agent *feed.Client
	log   *slog.Logger
	life  context.Context // ends with the Workload
	end   context.CancelFunc

	mu    sync.Mutex
	conns []*adminConn
}

func (a *adminConns) open(members []string) *adminConn {
	c := &adminConn{agent: a.agent, life: a.life, given: members}
	c.known.Store(&members)
	c.renewing = &adminconn.Renewing{
		Members: func() []string { return *c.known.Load() }, Connect: c.connect, Log: a.log, Now: time.Now,
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.conns = append(a.conns, c)
	return c
}

func (a *adminConns) all() []*adminConn {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.conns)
}

// renew is called whenever the agent sends an SVID or a bundle. A member judges a call by the SVID with which the
// connection began, so the old connection would lack a new role, and be denied once its root is tainted.
func (a *adminConns) renew() {
	for _, c := range a.all() {
		c.renewing.Renew()
	}
}

func (a *adminConns) close() {
	a.end()
	for _, c := range a.all() {
		_ = c.renewing.Close() // the connection is gone whatever the error
	}
}

// adminConn gives a renewing connection the Workload's credentials and lifetime, and the errors of a gRPC client.
type adminConn struct {
	agent    *feed.Client
	life     context.Context
	renewing *adminconn.Renewing
	dialer   resolve.Dialer
	given    []string                 // the caller's addresses
	known    atomic.Pointer[[]string] // those, and then the ones that the agent named last
}

// learn replaces the addresses that came from the agent. It returns all known addresses, and keeps the order of those
// that are in order, because that puts a member that has just failed last.
func (c *adminConn) learn(fromAgent, order []string) []string {
	known := appendNew(c.given, fromAgent)
	c.known.Store(&known)

	forgotten := func(address string) bool { return !slices.Contains(known, address) }
	return appendNew(slices.DeleteFunc(slices.Clone(order), forgotten), known)
}

// appendNew returns a copy of addresses, followed by those of more that it lacks.
func appendNew(addresses, more []string) []string {
	all := slices.Clone(addresses)
	for _, address := range more {
		if !slices.Contains(all, address) {
			all = append(all, address)
		}
	}
	return all
}

func (c *adminConn) connect(ctx context.Context, members []string) (adminconn.Link, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.life, cancel)()

	credentials, err := c.credentials(ctx)
	if err != nil {
		return adminconn.Link{}, err
	}

	members = c.learn(credentials.Members, members)

	// Without pings, a stream would wait forever for a member that hangs or has lost its power.
	pings := keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second, PermitWithoutStream: true}
	conn, err := credentials.Dial(ctx, members, &c.dialer, grpc.WithKeepaliveParams(pings))
	if err != nil {
		return adminconn.Link{}, err
	}

	// This also ends the calls and streams in flight, for which Renewing.Close would wait.
	stop := context.AfterFunc(c.life, func() { _ = conn.Close() })
	closeConn := func() error {
		stop()
		return conn.Close()
	}
	return adminconn.Link{
		Conn: conn.ClientConn, Member: conn.Address, Expires: credentials.Expires(), Close: closeConn,
	}, nil
}

// credentials asks the agent anew, because the Workload's own bundle may include SPIRE's roots, which must not verify a
// member.
func (c *adminConn) credentials(ctx context.Context) (*adminconn.Credentials, error) {
	id := c.agent.State().ID.String()
	credentials, err := adminconn.FromAgent(ctx, c.agent.Conn, id)
	switch {
	case errors.Is(err, identity.ErrDenied):
		return nil, fmt.Errorf("the agent no longer gives this process the SVID of %s: %w", id, err)
	case err != nil:
		return nil, fmt.Errorf("%w: cannot get the SVID of %s from the agent: %v", identity.ErrUnavailable, id, err)
	}
	return credentials, nil
}

func (c *adminConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if c.life.Err() != nil {
		return errClosed()
	}
	if _, limited := ctx.Deadline(); !limited {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, adminTimeout)
		defer cancel()
	}
	return c.statusOf(ctx, c.renewing.Invoke(ctx, method, args, reply, opts...))
}

func (c *adminConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string,
	opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if c.life.Err() != nil {
		return nil, errClosed()
	}
	stream, err := c.renewing.NewStream(ctx, desc, method, opts...)
	return stream, c.statusOf(ctx, err)
}

// statusOf gives a failure to connect its gRPC code. A member's answer has one already.
func (c *adminConn) statusOf(ctx context.Context, err error) error {
	_, isStatus := status.FromError(err)
	switch {
	case err != nil && c.life.Err() != nil:
		return errClosed()
	case isStatus:
		return err
	case ctx.Err() != nil:
		return status.Error(status.FromContextError(ctx.Err()).Code(), err.Error())
	}
	return status.Error(api.Code(err), err.Error())
}
