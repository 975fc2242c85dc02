package capture

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/mesh"
)

// Every namespace in these tests is made by them, also those that stand for the host's and the agent's.

const (
	podA, podB  = "0f5c8c3e-0000-4000-8000-00000000000a", "0f5c8c3e-0000-4000-8000-00000000000b"
	programUser = 1000
	patience    = 20 * time.Second
	roleVar     = "CAPTURE_TEST_ROLE"
)

func settings() *mesh.Pod {
	return &mesh.Pod{Port: mesh.DefaultPort, SkipInbound: []uint16{81}, SkipOutbound: []uint16{82}}
}

func validRequest() *request {
	p := settings()
	return &request{version, mesh.ProxyUser, p.OutboundPort(), p.InboundPort(), p.ProbePort(), p.SkipInbound,
		p.SkipOutbound}
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// TestMain also plays the proxy's process, because the agent looks at the namespace of a caller's main thread.
func TestMain(m *testing.M) {
	role := os.Getenv(roleVar)
	if role == "" {
		os.Exit(m.Run())
	}
	var err error
	if role != "root" {
		err = syscall.Setuid(mesh.ProxyUser)
	}
	switch {
	case err != nil:
	case role == "test":
		err = Test(context.Background())
	case role == "hand over":
		err = send(context.Background(), os.Args[1], must(json.Marshal(validRequest())), 3)
	default:
		err = requestCapture(context.Background(), os.Args[1], settings())
	}
	if err != nil {
		fmt.Print(err)
	}
}

// send is exchange for a caller that expects no queue.
func send(ctx context.Context, socket string, data []byte, fds ...int) error {
	queue, err := exchange(ctx, socket, data, fds...)
	if queue != nil {
		queue.Close()
	}
	return err
}

// space is a network namespace.
type space struct {
	t    *testing.T
	file *os.File
}

func newSpace(t *testing.T) *space {
	t.Helper()
	if _, err := exec.LookPath("ip"); err != nil || os.Geteuid() != 0 {
		t.Skip("needs root and the program ip")
	}
	runtime.LockOSThread()
	own := must(os.Open(ownPath))
	defer own.Close()
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		runtime.UnlockOSThread()
		t.Skipf("cannot make a network namespace: %v", err)
	}
	s := &space{t, must(os.Open(ownPath))}
	if err := unix.Setns(int(own.Fd()), unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	runtime.UnlockOSThread()
	t.Cleanup(func() { s.file.Close() })
	s.run("ip", "link set lo up", "-batch", "-")
	return s
}

func (s *space) path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), s.file.Fd()) }

// as runs do in the namespace. The sockets that it makes belong to user.
func (s *space) as(user int, do func() error) error {
	return inNamespace(int(s.file.Fd()), func() error {
		defer unix.Setfsuid(0)
		return errors.Join(unix.Setfsuid(user), do())
	})
}

func (s *space) output(cmd *exec.Cmd) string {
	s.t.Helper()
	var out []byte
	if err := s.as(0, func() (err error) { out, err = cmd.CombinedOutput(); return err }); err != nil {
		s.t.Fatalf("%s: %v: %s", cmd, err, out)
	}
	return string(out)
}

func (s *space) run(program, input string, args ...string) string {
	s.t.Helper()
	if _, err := exec.LookPath(program); err != nil {
		s.t.Skip(err)
	}
	cmd := exec.Command(program, args...)
	cmd.Stdin = strings.NewReader(input + "\n")
	return s.output(cmd)
}

// play returns the error that the proxy's process met.
func (s *space) play(role, socket string, files ...*os.File) string {
	s.t.Helper()
	cmd := exec.Command(must(os.Executable()), socket)
	cmd.Env, cmd.ExtraFiles = append(os.Environ(), roleVar+"="+role, "GORACE=atexit_sleep_ms=0"), files
	return s.output(cmd)
}

func (s *space) capture(r *request) {
	s.t.Helper()
	if err := s.as(0, func() error {
		err := writeRules(r, podA, dialectsOf(s.t))
		_, extrasErr := writeExtras(r, dialectsOf(s.t))
		return errors.Join(err, extrasErr, tuneTracking())
	}); err != nil {
		s.t.Fatal(err)
	}
}

// family has an address of the pod, and two of its neighbour.
type family struct{ pod, far, second, loopback string }

var families = []family{
	{"192.0.2.1", "192.0.2.2", "192.0.2.3", "127.0.0.1"},
	{"[2001:db8::1]", "[2001:db8::2]", "[2001:db8::3]", "[::1]"},
}

// newPair returns two namespaces that are connected only to each other.
func newPair(t *testing.T) (pod, far *space) {
	pod, far = newSpace(t), newSpace(t)
	pod.run("ip", "link add eth0 type veth peer name eth0 netns "+far.path()+`
		addr add 192.0.2.1/24 dev eth0
		addr add 2001:db8::1/64 dev eth0 nodad
		link set eth0 address 02:00:00:00:00:01 up
		neigh add 2001:db8::2 lladdr 02:00:00:00:00:02 dev eth0
		neigh add 2001:db8::3 lladdr 02:00:00:00:00:02 dev eth0`, "-batch", "-")
	far.run("ip", `addr add 192.0.2.2/24 dev eth0
		addr add 192.0.2.3/24 dev eth0
		addr add 2001:db8::2/64 dev eth0 nodad
		addr add 2001:db8::3/64 dev eth0 nodad
		link set eth0 address 02:00:00:00:00:02 up
		neigh add 2001:db8::1 lladdr 02:00:00:00:00:01 dev eth0`, "-batch", "-")
	return pod, far
}

func (s *space) listen(user int, address string, serve func(*net.TCPConn)) net.Listener {
	s.t.Helper()
	return s.listenWith(net.ListenConfig{}, user, address, serve)
}

func (s *space) listenWith(config net.ListenConfig, user int, address string, serve func(*net.TCPConn)) net.Listener {
	s.t.Helper()
	var l net.Listener
	config.SetMultipathTCP(user != mesh.ProxyUser) // a Multipath socket does not tell its original destination
	err := s.as(user, func() (err error) { l, err = config.Listen(s.t.Context(), "tcp", address); return err })
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go func() { defer conn.Close(); serve(conn.(*net.TCPConn)) }()
		}
	}()
	return l
}

// greet makes a program that says its name in a line, and then echoes.
func (s *space) greet(name string, ports ...int) {
	for _, port := range ports {
		s.listen(programUser, fmt.Sprint(":", port), func(c *net.TCPConn) {
			fmt.Fprintln(c, name)
			copyAll(c, c)
		})
	}
}

// copyAll hides the types, so that no pipes for splice(2) are opened.
func copyAll(to io.Writer, from io.Reader) error {
	_, err := io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, 256))
	return err
}

func (s *space) dialWith(d net.Dialer, user int, address string) (c *net.TCPConn, err error) {
	if d.Timeout == 0 {
		d.Timeout = patience
	}
	err = s.as(user, func() error {
		conn, err := d.Dial("tcp", address)
		if err == nil {
			c = conn.(*net.TCPConn)
			c.SetDeadline(time.Now().Add(patience))
		}
		return err
	})
	return c, err
}

// open returns the greeting, which names the hops, or "refused".
func (s *space) open(d net.Dialer, user int, address string) (*net.TCPConn, string) {
	c, err := s.dialWith(d, user, address)
	if errors.Is(err, unix.ECONNREFUSED) {
		return nil, "refused"
	} else if err != nil {
		return nil, err.Error()
	}
	var line []byte
	for b := make([]byte, 1); ; line = append(line, b[0]) {
		if _, err := c.Read(b); err != nil {
			return c, string(line) + err.Error()
		} else if b[0] == '\n' {
			return c, string(line)
		}
	}
}

func (s *space) want(user int, address, want string) *net.TCPConn {
	s.t.Helper()
	c, got := s.open(net.Dialer{}, user, address)
	if c != nil {
		s.t.Cleanup(func() { c.Close() })
	}
	if got != want {
		s.t.Fatalf("user %d to %s: %q, want %q", user, address, got, want)
	}
	return c
}

func echo(c net.Conn) error {
	if _, err := c.Write([]byte("x")); err != nil {
		return err
	}
	_, err := c.Read(make([]byte, 1))
	return err
}

// startProxy passes connections on to their original destinations, and puts "out " or "in " before the greeting.
func (s *space) startProxy() (stop func()) {
	pass := func(name string) func(*net.TCPConn) {
		return func(c *net.TCPConn) {
			to := original(c)
			if to.Port() == mesh.CapturedPort {
				io.WriteString(c, mesh.Captured)
				return
			}
			var next *net.TCPConn
			var err error
			if name == "in" {
				next, err = s.dialFrom(c.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap(), mesh.ProxyUser, to)
			} else {
				next, err = s.dialWith(net.Dialer{}, mesh.ProxyUser, to.String())
			}
			if err != nil {
				fmt.Fprintln(c, name, err)
				return
			}
			defer next.Close()
			io.WriteString(c, name+" ")
			relay := func(to, from *net.TCPConn) {
				if copyAll(to, from) != nil {
					to.SetLinger(0)
					to.Close()
				}
				to.CloseWrite()
			}
			done := make(chan struct{})
			go func() { relay(next, c); close(done) }()
			relay(c, next)
			<-done
		}
	}
	all := []net.Listener{
		s.listen(mesh.ProxyUser, "127.0.0.1:4810", pass("out")), s.listen(mesh.ProxyUser, "[::1]:4810", pass("out")),
		s.listen(mesh.ProxyUser, ":4811", pass("in")),
	}
	return func() {
		for _, l := range all {
			l.Close()
		}
	}
}

func original(c *net.TCPConn) netip.AddrPort {
	to, _ := trackedDestination(c, c.LocalAddr().(*net.TCPAddr).IP.To4() != nil)
	return to
}

// newAgent takes every caller for one of the pod caller, and the file host for the host's namespace.
func newAgent(caller, host string) *Server {
	s := NewServer(slog.New(slog.DiscardHandler))
	s.hostPath, s.every = host, time.Microsecond
	s.podOf = func(*attestor.Peer) (string, error) { return caller, nil }
	return s
}

func openSocket(t *testing.T, s *Server, podUID string) (path string, socket io.Closer) {
	t.Helper()
	dir := must(os.MkdirTemp("", "capture")) // t.TempDir is too long for a socket, and closed to other users
	t.Cleanup(func() { os.RemoveAll(dir) })
	path = filepath.Join(dir, mesh.CaptureSocket)
	socket, err := s.Open(path, podUID, "shop/web")
	if err = errors.Join(err, os.Chmod(dir, 0o755)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	return path, socket
}

// requestCapture is RequestQueue for a caller that serves no queue.
func requestCapture(ctx context.Context, socketPath string, pod *mesh.Pod) error {
	queue, err := RequestQueue(ctx, socketPath, pod)
	if queue != nil {
		queue.Close()
	}
	return err
}
