package proxy

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/network/peercred"
)

// listen binds a. mode is for a Unix socket, which replaces only the socket of a process that has died.
func listen(a address, mode fs.FileMode) (net.Listener, error) {
	if a.path == "" {
		return net.Listen("tcp", a.String())
	}
	if info, err := os.Lstat(a.path); err == nil && info.Mode().Type() == fs.ModeSocket {
		if c, err := net.Dial("unix", a.path); err == nil {
			c.Close()
		} else if errors.Is(err, unix.ECONNREFUSED) {
			_ = os.Remove(a.path) // if it stays, the bind fails
		}
	}
	// The file inherits the socket's mode, so it is never open to others, whatever the umask.
	private := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return control(c, func(fd int) error { return unix.Fchmod(fd, 0o600) })
	}}
	l, err := private.Listen(context.Background(), "unix", a.path)
	if err != nil {
		return nil, err
	}
	if err := durable.ChmodSocket(a.path, mode); err != nil {
		l.Close()
		return nil, err
	}
	return l, nil
}

// listenError explains why the address of a flag could not be bound.
func listenError(flag string, a address, err error) error {
	const firstUnprivilegedPort = 1024

	advice := "Choose an address of this machine that this user may listen on"
	switch {
	case errors.Is(err, unix.EADDRINUSE):
		advice = "Free that address, or choose another"
	case errors.Is(err, unix.EACCES) && a.path == "" && a.port < firstUnprivilegedPort:
		advice = "A port below 1024 needs a capability. Choose a higher port, or create a drop-in with " +
			"\"systemctl edit countersign-proxy@USER\" that has CapabilityBoundingSet=CAP_NET_BIND_SERVICE and " +
			"AmbientCapabilities=CAP_NET_BIND_SERVICE below [Service]"
	}
	return fmt.Errorf("cannot listen on %s (%w). %s", flag, err, advice)
}

func control(c syscall.RawConn, f func(fd int) error) (result error) {
	if err := c.Control(func(fd uintptr) { result = f(int(fd)) }); err != nil {
		return err
	}
	return result
}

// errCallerClosed means that the kernel no longer knows the user of a caller.
//
// Such a caller may be an allowed one, but nothing can show that. Its connect, write and close all succeed before the
// proxy accepts the connection, and the proxy's end of a TCP connection carries no user. Recording the user earlier
// would take a firewall rule or an eBPF program, for which the proxy has no privileges.
var errCallerClosed = errors.New("the caller closed its socket before the proxy could look up its user, so anything " +
	"that it sent is lost. If a program sends without waiting for an answer, listen on unix:/PATH instead of TCP, " +
	"or admit every user with --same-user=false")

var errOutOfFiles = errors.New("cannot look up the caller's user, because there are too many open files. Raise the " +
	"limit (ulimit -n, or LimitNOFILE= in a unit), or lower --max-connections")

// refusals counts the callers that the outbound listeners have refused.
type refusals struct{ otherUser, unknownUser atomic.Uint64 }

// userListener accepts only the connections of certain users of this machine.
type userListener struct {
	net.Listener
	uids    []uint32
	refused *refusals
	log     *slog.Logger
	report  func(selfreport.Cause) // the cause is empty for an accepted caller
	// The limits are separate, so that another user's attempts cannot hide that an allowed program loses data.
	otherLimit, unknownLimit rate.Sometimes
}

func onlyUsers(l net.Listener, uids []uint32, refused *refusals, log *slog.Logger,
	report func(selfreport.Cause)) net.Listener {
	const logEvery = 10 * time.Second
	return &userListener{
		Listener: l, uids: uids, refused: refused, log: log, report: report,
		otherLimit: rate.Sometimes{Interval: logEvery}, unknownLimit: rate.Sometimes{Interval: logEvery},
	}
}

func (l *userListener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}

		switch uid, err := callerUID(c); {
		case err != nil:
			if losesData(c, err) {
				l.report(selfreport.UnknownUser)
			}
			l.refuse(c, &l.refused.unknownUser, &l.unknownLimit, err)
		case !slices.Contains(l.uids, uid):
			l.report(selfreport.OtherUser)
			l.refuse(c, &l.refused.otherUser, &l.otherLimit, fmt.Errorf("the caller has uid %d, but only %v may use "+
				"this workload's identity. To admit that user, restart the proxy with --allow-user %[1]d", uid, l.uids))
		default:
			l.report("")
			return c, nil
		}
	}
}

func (l *userListener) refuse(c net.Conn, count *atomic.Uint64, limit *rate.Sometimes, why error) {
	total := count.Add(1)
	limit.Do(func() {
		l.log.Warn("an outbound listener refused a caller", "listen", l.Addr().String(), "error", why, "total", total)
	})
	c.Close()
}

// tryUserLookup fails if the kernel will not name the users of l's callers, so that the start fails instead of every
// call. It asks for the listener's own socket.
func tryUserLookup(l net.Listener) error {
	own, ok := l.Addr().(*net.TCPAddr)
	if !ok {
		return nil
	}
	_, err := findSocket(own, &net.TCPAddr{IP: own.IP})
	if err != nil && !errors.Is(err, errOutOfFiles) {
		return fmt.Errorf("%w. Let the proxy use AF_NETLINK, listen on unix:/PATH instead of TCP, or admit every user "+
			"with --same-user=false", err)
	}
	return err
}

// callerUID returns the user who made the socket at the other end of c.
func callerUID(c net.Conn) (uint32, error) {
	if u, ok := c.(*net.UnixConn); ok {
		cred, err := peercred.Of(u)
		return cred.Uid, err
	}

	caller, err := findSocket(c.RemoteAddr().(*net.TCPAddr), c.LocalAddr().(*net.TCPAddr))
	if errors.Is(err, unix.ENOENT) { // the caller has reset the connection
		return 0, errCallerClosed
	} else if err != nil {
		return 0, err
	}

	// The kernel finds a socket by its addresses, and those are used again. One user can send a request and abort, and
	// an allowed user can then connect from the same port, while the request still waits in c. That later socket cannot
	// finish its handshake before c has been reset, because c has the addresses until then. So the socket is the
	// caller's if it had finished its handshake, and c is still open afterwards. The order of the two looks matters.
	//
	// The state also rules out a listener on the caller's port, with which the kernel answers if nothing else matches.
	connected := slices.Contains([]uint8{unix.BPF_TCP_ESTABLISHED, unix.BPF_TCP_FIN_WAIT1, unix.BPF_TCP_FIN_WAIT2},
		caller.State)
	// A closed socket has no inode, and the kernel gives it to root once it has forgotten the user. Since Linux 6.17
	// that happens only when our side has acknowledged the close, about 40 ms later.
	forgotten := caller.Inode == 0 && caller.UID == 0
	if !connected || forgotten || !isOpen(c.(*net.TCPConn)) {
		return 0, errCallerClosed
	}
	return caller.UID, nil
}

// isOpen reports whether c has not been reset. The other side may have ended its direction.
func isOpen(c *net.TCPConn) bool {
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}

	var info *unix.TCPInfo
	err = control(raw, func(fd int) (err error) {
		info, err = unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO)
		return err
	})
	return err == nil && info.State != unix.BPF_TCP_CLOSE
}

// The messages of sock_diag(7): inet_diag_sockid, inet_diag_req_v2 and inet_diag_msg.
type (
	diagSocket struct {
		FromPort, ToPort [2]byte
		From, To         [16]byte
		Interface        uint32
		Cookie           uint64
	}
	diagRequest struct {
		Header                 unix.NlMsghdr
		Family, Protocol, _, _ uint8
		States                 uint32
		Socket                 diagSocket
	}
	diagAnswer struct {
		Header              unix.NlMsghdr
		_, State, _, _      uint8
		Socket              diagSocket
		_, _, _, UID, Inode uint32
	}
)

// findSocket asks the kernel for one TCP socket by its addresses. The cost does not grow with the number of sockets.
func findSocket(from, to *net.TCPAddr) (diagAnswer, error) {
	req := diagRequest{Family: unix.AF_INET6, Protocol: unix.IPPROTO_TCP, States: ^uint32(0)}
	req.Header = unix.NlMsghdr{Len: uint32(binary.Size(req)), Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST}
	if from.IP.To4() != nil {
		req.Family = unix.AF_INET
	}
	req.Socket.Cookie = ^uint64(0) // any
	copy(req.Socket.From[:], from.AddrPort().Addr().Unmap().AsSlice())
	copy(req.Socket.To[:], to.AddrPort().Addr().Unmap().AsSlice())
	binary.BigEndian.PutUint16(req.Socket.FromPort[:], uint16(from.Port))
	binary.BigEndian.PutUint16(req.Socket.ToPort[:], uint16(to.Port))

	answer, err := askSockDiag(&req)
	if errors.Is(err, unix.EMFILE) || errors.Is(err, unix.ENFILE) {
		return answer, errOutOfFiles
	} else if err != nil {
		return answer, fmt.Errorf("cannot look up the caller's user in the kernel (%w)", err)
	}
	return answer, nil
}

func askSockDiag(req *diagRequest) (answer diagAnswer, err error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK,
		unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return answer, err
	}
	defer unix.Close(fd)
	buf := make([]byte, 512)
	n, err := binary.Encode(buf, binary.NativeEndian, req)
	if err != nil {
		return answer, err
	}
	if _, err := unix.Write(fd, buf[:n]); err != nil {
		return answer, err
	}
	if n, err = unix.Read(fd, buf); err != nil { // the kernel answers during the write
		return answer, err
	}
	if _, err = binary.Decode(buf[:n], binary.NativeEndian, &answer); err == nil &&
		answer.Header.Type != req.Header.Type {
		err = unix.Errno(-int32(binary.NativeEndian.Uint32(buf[unix.SizeofNlMsghdr:])))
	}
	return answer, err
}
