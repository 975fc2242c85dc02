// Package client connects an operator to a member: by the admin socket on the same machine, or by mutual TLS with an
// SVID that has an admin role.
package client

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/localsocket"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/parse/typed"
)

// Target says which member to ask, and as whom. Its fields are the values of the flags that its errors name.
type Target struct {
	// Socket is the admin socket or, with remote members, the Workload API socket that gives the caller's SVID.
	Socket string
	// Members are host:port addresses. The first that answers is used, unless only another is current.
	Members []string
	// SVID is a folder with all three files, or the certificate's file. If it is empty, the Workload API is asked.
	SVID, Key, Bundle string
	// As chooses among several SVIDs from the Workload API.
	As string
	// Context names the members and the SVID of a login, instead of all the above.
	Context string
	// Relay is a command that runs the function Relay beside a member. It overrides all other fields.
	Relay []string
	// MemberFile is the configuration of the local member that the command is about. If somebody has set a member up
	// there, the command never falls back to countersign dev. It may be empty.
	MemberFile string

	selected *selection      // nil: ContextName decides at each use
	dialer   *resolve.Dialer // nil, except in tests
}

// Remote returns the remote members to ask, or nil to use the local socket. A named socket overrides
// COUNTERSIGN_MEMBER. It is also nil for a context that cannot be read, which Dial reports.
func (t Target) Remote() []string {
	if c, err := t.loadContext(); err != nil {
		return nil
	} else if c != nil {
		clear(c.Key)
		return c.Members
	}
	if len(t.Members) > 0 {
		return t.Members
	}
	if env := os.Getenv("COUNTERSIGN_MEMBER"); env != "" && t.Socket == "" &&
		os.Getenv("COUNTERSIGN_ADMIN_SOCKET") == "" {
		return typed.List(env)
	}
	return nil
}

// Link is a connection to one member.
type Link struct {
	Conn   *grpc.ClientConn
	where  string // its socket, or host:port
	remote bool
	who    string // the caller's SPIFFE ID, if remote
	// session is the context whose login has given that SVID; empty: there is none.
	session string
	// expires is the expiry of the connection's SVID, if remote.
	expires time.Time
	failed  requestID
	member  *failover.Conn // owns Conn, if remote
	// relayFault is the message of a Target.Relay that has failed.
	relayed    bool
	relayFault atomic.Pointer[string]

	memberFile string // of the Target
}

// Expires returns when a remote member ends this connection, because its SVID expires. It is zero for the admin socket.
func (l *Link) Expires() time.Time { return l.expires }

// Close closes the connection.
func (l *Link) Close() error {
	if l.member != nil {
		return l.member.Close()
	}
	return l.Conn.Close()
}

// Dial connects to a member: to a remote one, or to this machine's by its socket. With a context, it never
// looks for a socket.
func (t Target) Dial(ctx context.Context) (*Link, error) {
	if len(t.Relay) > 0 {
		return dialRelay(t.Relay)
	}
	t = t.settled()
	if c, err := t.loadContext(); err != nil {
		return nil, err
	} else if c != nil {
		clear(c.Key)
		return t.reach(ctx, c.Members)
	}
	if servers := t.Remote(); len(servers) > 0 {
		return t.reach(ctx, servers)
	}
	if t.SVID != "" || t.Key != "" || t.Bundle != "" || t.As != "" {
		return nil, fmt.Errorf("%w: --svid, --svid-key, --svid-bundle and --as apply only to a remote member. Give "+
			"its address with --member", identity.ErrInvalid)
	}
	path, err := t.localSocket()
	if err != nil {
		return nil, err
	}
	l := &Link{where: path, memberFile: t.MemberFile}
	l.Conn, err = l.failed.dial("unix:"+path, insecure.NewCredentials(), socketOptions(path)...)
	return l, err
}

// Explain translates a call's error for the operator and adds the request ID.
func (l *Link) Explain(err error) error {
	if err == nil {
		return nil
	}
	l.failed.mu.Lock()
	id := l.failed.id
	l.failed.mu.Unlock()
	// A command may have converted the status already.
	late := api.Code(err) == codes.DeadlineExceeded
	if err = l.translateError(err); late {
		err = fmt.Errorf("%w: no answer from the member at %s within --timeout (%w). The member may be stuck, still "+
			"starting, or without a leader. If you asked for a change, it may still be made",
			identity.ErrUnavailable, l.where, err)
	}
	if id == "" {
		return err
	}
	return fmt.Errorf("%w (request ID %s)", err, id)
}

func (l *Link) translateError(err error) error {
	if status.Code(err) == codes.Unimplemented {
		// The status may be wrapped, or joined with other errors whose text must stay.
		detail := strings.NewReplacer("rpc error: code = Unimplemented desc = ", "", "\n", "; ").Replace(err.Error())
		return fmt.Errorf(
			"%w: the member at %s runs a version that does not support this request. Upgrade it, or use a newer "+
				"member (%v)",
			identity.ErrPrecondition, l.where, identity.Printable(detail))
	}
	text, broken := err.Error(), status.Code(err) == codes.Unavailable
	err = api.FromStatus(err)
	switch said := l.relayFault.Load(); {
	case broken && said != nil:
		return fmt.Errorf("%w: cannot reach the members through %s: %s", identity.ErrUnavailable, l.where, *said)
	case l.relayed:
		return err
	case l.session != "" && strings.Contains(text, "remote error: tls:"):
		return fmt.Errorf("%w: the member at %s no longer accepts your session in context %s, for example because a "+
			"rotation has revoked its root. To log in again, run: `countersign login --context %[3]s`",
			identity.ErrUnauthenticated, l.where, l.session)
	case l.remote && strings.Contains(text, "remote error: tls:"):
		return fmt.Errorf("%w: the member at %s does not accept the certificate of %s. The certificate may have "+
			"expired, be from a root that was revoked, or belong to another cluster (%v)",
			identity.ErrUnauthenticated, l.where, l.who, err)
	case l.remote && errors.Is(err, identity.ErrUnavailable):
		return fmt.Errorf("asking the member at %s as %s: %w", l.where, l.who, err)
	case errors.Is(err, identity.ErrUnavailable):
		return localsocket.Explain("member", l.where, startAdvice(l.where, l.memberFile, config.DefaultServerFile), err)
	}
	return err
}

// AdminSocket returns the socket named by the flag or the environment, or else a default socket.
func AdminSocket(explicit string) (string, error) {
	if explicit == "" {
		explicit = os.Getenv("COUNTERSIGN_ADMIN_SOCKET")
	}
	if explicit != "" {
		path, err := filepath.Abs(strings.TrimPrefix(explicit, "unix://"))
		return namedSocket(path), err
	}
	if runtime.GOOS != "linux" {
		return "", fmt.Errorf("%w: there is no local member, because members run only on Linux. Connect to a remote "+
			"member with \"countersign login\", or with --member and --svid", identity.ErrUnavailable)
	}
	candidates := []string{defaultSocket()}
	if dir, err := localsocket.DevDir(); err == nil {
		candidates = append(candidates, filepath.Join(dir, "admin.sock"))
	}
	if found, ok := localsocket.Find(candidates); ok {
		return found, nil
	}
	// A member that somebody starts on an agent's machine would create a CA of its own, and answer for the cluster.
	if agentConfigured() && !memberConfigured(config.DefaultServerFile) {
		return "", fmt.Errorf("%w: no admin socket found at %s, because this machine is set up as an agent. Run the "+
			"command on a member's machine, or connect to the cluster with \"countersign login\" or --member",
			identity.ErrUnavailable, typed.Or(candidates))
	}
	return "", fmt.Errorf("%w: no admin socket found at %s. Start a member, or give the path of its socket with "+
		"--socket",
		identity.ErrUnavailable, typed.Or(candidates))
}
