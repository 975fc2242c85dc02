package capture

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

const (
	// maxSockets also counts closed sockets whose goroutine is still held in the kernel, and so bounds the threads.
	maxSockets = 2048
	burst      = 5 // requests on one socket; then one a second
)

// Server is the node agent's side. It needs the host's PID namespace, CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_SYS_PTRACE,
// but only once a request arrives.
//
// A caller can make the kernel hold whoever closes a descriptor that it sent: a file on its own FUSE server, or a
// socket with SO_LINGER. That includes closing a connection or a listener in which such a descriptor is still queued.
// So each pod has one socket and one goroutine, which serves one request at a time, holds no lock meanwhile, and is
// never waited for. The same holds for its one relay. A pod can stall only its own requests.
type Server struct {
	log *slog.Logger

	mu      sync.Mutex
	pods    map[string]bool // the UIDs of the pods with an open socket
	serving int             // sockets whose goroutines have not ended

	// Only tests change these.
	hostPath    string
	podOf       func(*attestor.Peer) (string, error)
	every       time.Duration
	readTimeout time.Duration
}

// NewServer starts nothing.
func NewServer(log *slog.Logger) *Server {
	return &Server{
		log: log, pods: map[string]bool{},
		hostPath: "/proc/1/ns/net", podOf: (*attestor.Peer).PodUID, every: time.Second, readTimeout: 5 * time.Second,
	}
}

// Open serves a pod's requests at path, and replaces what an earlier agent left there. The folder must be writable
// only by the agent. name is the pod's name in the log. Closing leaves the rules in the pod's namespace.
func (s *Server) Open(path, podUID, name string) (io.Closer, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pods[podUID] {
		return nil, fmt.Errorf("%w: the pod has more than one mesh volume (the CSI volume that is injected with the "+
			"proxy). Remove the extra volume from the pod's spec",
			identity.ErrInvalid)
	}
	if s.serving >= maxSockets {
		return nil, fmt.Errorf("%w: cannot add the pod to the mesh, because this agent has reached its limit of mesh "+
			"sockets (%d, one for each pod, possibly including deleted pods). Restart the agent",
			identity.ErrExhausted, s.serving)
	}
	l, err := listen(path)
	if err != nil {
		return nil, fmt.Errorf("opening the mesh's socket: %w", err)
	}
	s.pods[podUID] = true
	s.serving++
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		var wg sync.WaitGroup
		wg.Go(func() { s.serve(ctx, l, podUID, s.log.With("pod", name)) })
		<-ctx.Done()
		l.Close()
		wg.Wait()
		s.mu.Lock()
		defer s.mu.Unlock()
		s.serving--
	}()
	return closer(sync.OnceValue(func() error {
		cancel()
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.pods, podUID)
		return remove(path)
	})), nil
}

type closer func() error

func (c closer) Close() error { return c() }

func remove(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

func listen(path string) (*net.UnixListener, error) {
	if limit := len(unix.RawSockaddrUnix{}.Path) - 1; len(path) > limit {
		return nil, fmt.Errorf("%w: the socket path %s is longer than %d bytes. Choose a shorter csi.dir",
			identity.ErrInvalid, path, limit)
	}
	if err := remove(path); err != nil {
		return nil, err
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		return nil, err
	}
	l.SetUnlinkOnClose(false) // the path may be a newer socket's by then
	if err := durable.ChmodSocket(path, 0o777); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

func (s *Server) serve(ctx context.Context, l *net.UnixListener, podUID string, log *slog.Logger) {
	limiter := rate.NewLimiter(rate.Every(s.every), burst)
	var current relay
	defer current.stop()
	for limiter.Wait(ctx) == nil {
		conn, err := l.AcceptUnix()
		if err != nil {
			if ctx.Err() == nil {
				log.Warn("could not accept a proxy's request to redirect its pod's connections", "error", err)
			}
			continue
		}
		var m message
		answer := reply{Captured: true}
		if err := s.capture(conn, &m, &current, podUID, log); err != nil {
			log.Warn("could not redirect a pod's connections to its proxy", "error", err)
			answer = reply{Error: fmt.Sprintf("%.600v", err)}
		}
		_ = conn.SetWriteDeadline(time.Now().Add(s.readTimeout))
		data, _ := json.Marshal(answer) // no field can fail
		// A caller that has left needs no answer.
		current.handOver(func(rights []byte) { _, _, _ = conn.WriteMsgUnix(append(data, '\n'), rights, nil) })
		conn.Close()
		m.close()
	}
}

// capture reads a request into m, which the caller closes, and carries it out. It replaces the pod's relay.
func (s *Server) capture(conn *net.UnixConn, m *message, current *relay, podUID string, log *slog.Logger) error {
	peer, err := attestor.PeerFromConn(conn)
	if err != nil {
		return fmt.Errorf("identifying the caller: %w", err)
	}
	defer peer.Close()
	if uid, err := s.podOf(peer); err != nil {
		return fmt.Errorf("identifying the caller's pod: %w", err)
	} else if uid != podUID {
		return errors.New("cannot redirect connections to the mesh proxy, because its cgroup does not belong to the " +
			"pod that mounts this CSI volume. Each proxy must use its own pod's volume")
	}
	if err := conn.SetReadDeadline(time.Now().Add(s.readTimeout)); err != nil {
		return err
	}
	if err := m.read(conn); err != nil {
		return err
	}
	r, err := parseRequest(m.data)
	if err != nil {
		return err
	}
	if err := s.checkNamespace(m.fds[0], peer); err != nil {
		return err
	}
	return inNamespace(m.fds[0], func() error {
		if err := writeRules(r, podUID, dialects()); err != nil {
			return err
		}
		if err := tuneTracking(); err != nil {
			log.Warn("could not tune connection tracking in a pod, so a few connections may be refused under load",
				"error", err)
		}
		current.stop()
		_, extrasErr := writeExtras(r, dialects())
		if err := errors.Join(extrasErr, current.open()); err != nil {
			log.Warn("a pod runs in the mesh without some optional redirect rules. Enable the kernel features that "+
				"the error names on this node", "error", err)
		}
		log.Info("redirected a pod's connections to its proxy",
			"skip_inbound", r.SkipInbound, "skip_outbound", r.SkipOutbound)
		return nil
	})
}

// message is what a caller has sent. The descriptors stay plain numbers: an os.File would poll them.
type message struct {
	data []byte
	fds  []int
}

// read reads to the end of the stream, and succeeds only with exactly one descriptor.
func (m *message) read(conn *net.UnixConn) error {
	buf, control := make([]byte, maxMessage+1), make([]byte, unix.CmsgSpace(4))
	for {
		n, controlBytes, flags, _, err := conn.ReadMsgUnix(buf[len(m.data):], control)
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("reading the request: %w", err)
		}
		m.data = buf[:len(m.data)+n]
		m.addDescriptors(control[:controlBytes])
		switch {
		case len(m.fds) > 1 || flags&unix.MSG_CTRUNC != 0 || n == 0 && len(m.fds) == 0:
			return errors.New("the agent did not receive the pod's network namespace from the mesh proxy (expected " +
				"exactly one file descriptor). Check whether a security policy, such as SELinux, blocks passing it")
		case len(m.data) > maxMessage:
			return fmt.Errorf("the request is longer than %d bytes", maxMessage)
		case n == 0:
			return nil
		}
	}
}

func (m *message) addDescriptors(control []byte) {
	// The kernel wrote these, so they parse. It has dropped the descriptors that did not fit.
	parts, _ := unix.ParseSocketControlMessage(control)
	for _, part := range parts {
		fds, _ := unix.ParseUnixRights(&part)
		m.fds = append(m.fds, fds...)
	}
}

func (m *message) close() {
	for _, fd := range m.fds {
		_ = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{}) // fails unless it is a socket
		unix.Close(fd)
	}
}
