package proxy

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

func TestHalfCloseBothWays(t *testing.T) {
	w := newWorld(t)
	out := w.caller(db)
	for _, programFirst := range []bool{false, true} {
		a := out.dial()
		_, b := w.through(a)
		if programFirst {
			a, b = b, a
		}
		fmt.Fprint(a, "last")
		a.CloseWrite()
		wantText(t, b, "last")
		wantEOF(t, b)
		pass(t, b, a, "answer")
		b.Close()
		wantEOF(t, a)
	}
	w.stop()
	receive(t, w.done)
	if s := w.statsOf(web); s.Connections != 2 || s.Open != 0 || s.BytesReceived != 24 || s.BytesSent != 18 {
		t.Errorf("stats: %+v", s)
	}
}

// The reader's small buffer makes every hop wait for the next one.
func TestBulkToASlowReader(t *testing.T) {
	w := newWorld(t)
	client := w.caller(db).dial()
	client.SetReadBuffer(128 << 10)
	program := w.accepted()
	data := make([]byte, 24<<20)
	rand.Read(data)
	go func() {
		for rest, n := data, 1; len(rest) > 0; n = n*7%300_007 + 1 {
			n = min(n, len(rest))
			client.Write(rest[:n])
			rest = rest[n:]
		}
		client.CloseWrite()
	}()
	go func() { io.Copy(program, program); program.Close() }()
	wantText(t, client, string(data))
	wantEOF(t, client)
}

type byteByByte struct{ net.Conn }

func (c byteByByte) Write(p []byte) (int, error) {
	for i := range p {
		if _, err := c.Conn.Write(p[i : i+1]); err != nil {
			return i, err
		}
	}
	return len(p), nil
}

func TestRecordsInPieces(t *testing.T) {
	w := newWorld(t)
	client := tls.Client(byteByByte{w.dial()}, w.as(web))
	client.Handshake()
	_, program := w.through(client)
	pass(t, client, program, strings.Repeat("piece", 1000))
	client.CloseWrite()
	wantEOF(t, program)
}

func TestFailureIsNoCleanEnd(t *testing.T) {
	w := newWorld(t)
	out := w.caller(db)

	client, program := w.through(out.dial())
	fmt.Fprint(program, "FATAL")
	program.SetLinger(0)
	program.Close()
	wantText(t, client, "FATAL")
	wantBroken(t, client)

	direct := w.dialTLS(w.as(web))
	_, program = w.through(direct)
	fmt.Fprint(direct, "half")
	direct.NetConn().Close() // without close_notify
	wantText(t, program, "half")
	wantBroken(t, program)

	// Close only closes the descriptors, as the kernel does for a process that is killed.
	client, program = w.through(out.dial())
	w.Close()
	wantBroken(t, client, program)
}

func TestTargetDown(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Inbound[0].Target = deadAddress(t, false) })
	w.wantRefusal(w.as(web))
	if w.statsOf(web).TargetFailures != 1 || w.logged("connection refused") != 1 {
		t.Errorf("stats: %+v", w.Stats())
	}
	out := w.callerOf(deadAddress(t, false), db, Limits{})
	for range 3 {
		out.wantRefusal(nil)
	}
	if out.statsOf(db).TargetFailures != 3 || out.logged("cannot reach the destination") != 1 {
		t.Errorf("stats: %+v", out.Stats())
	}
}

// deadAddress reserves a port that refuses connections, or whose queue is full so that they hang.
func deadAddress(t *testing.T, hang bool) string {
	fd := must(syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0))
	t.Cleanup(func() { syscall.Close(fd) })
	syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}})
	address := fmt.Sprint("127.0.0.1:", must(syscall.Getsockname(fd)).(*syscall.SockaddrInet4).Port)
	if hang {
		syscall.Listen(fd, 0)
		keep(t, must(net.Dial("tcp", address)))
	}
	return address
}

func TestTimeouts(t *testing.T) {
	const short = 50 * time.Millisecond
	w := newWorld(t, func(c *Config) { c.Inbound[0].Target, c.Limits.DialTimeout = deadAddress(t, true), short })
	w.wantRefusal(w.as(web))
	w.callerOf(listen(t).Addr().String(), db, Limits{HandshakeTimeout: short}).wantRefusal(nil)
	newWorld(t, func(c *Config) { c.Limits.HandshakeTimeout = short }).wantRefusal(nil)

	w = newWorld(t, func(c *Config) { c.Limits.HalfCloseTimeout = short })
	client := w.dialTLS(w.as(web))
	w.through(client)
	client.CloseWrite()
	wantBroken(t, client)
}

func TestConnectionLimits(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits = Limits{Connections: 3, PerSource: 2} })
	w.setRules(allow("spiffe://example.org"))
	out := w.callerOf(w.address, db, Limits{Connections: 1})
	w.through(out.dial())
	out.wantRefusal(nil)
	w.through(w.dialTLS(w.as(web)))
	w.wantRefusal(w.as(web))
	w.through(w.dialTLS(w.as(other)))
	w.wantRefusal(w.as(other))
	w.awaitDenial(identity.TrafficConnection, reasonLimit)
	if w.statsOf(web).Limited != 1 || w.statsOf(other).Limited != 1 || out.statsOf(db).Limited != 1 {
		t.Errorf("stats: %+v, %+v", w.Stats(), out.Stats())
	}
}

func TestStrangersCannotLockOthersOut(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Limits = Limits{Connections: 2, Handshakes: 4, HandshakeTimeout: time.Hour} })
	slow := tls.Client(w.dial(), w.as(web))
	var idle []io.Reader
	for range 20 {
		idle = append(idle, w.dialFrom("127.0.0.2"))
	}
	wantBroken(t, idle[:17]...)
	w.through(w.dialTLS(w.as(web)))
	slow.Handshake()
	w.through(slow)
}

type failingListener struct {
	net.Listener
	failures int
}

func (l *failingListener) Accept() (net.Conn, error) {
	if l.failures--; l.failures >= 0 {
		return nil, &net.OpError{Op: "accept", Err: syscall.EMFILE}
	}
	return l.Listener.Accept()
}

func TestOutOfFiles(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Inbound[0].Listener = &failingListener{c.Inbound[0].Listener, 3} })
	w.through(w.dialTLS(w.as(web)))
	if w.logged("ulimit") != 1 {
		t.Error("want one line with the hint")
	}
}

// closeWatcher reports that the proxy has closed a listener.
type closeWatcher struct {
	net.Listener
	closed chan struct{}
}

func (l closeWatcher) Close() error {
	err := l.Listener.Close()
	if err == nil {
		close(l.closed)
	}
	return err
}

func TestDrain(t *testing.T) {
	closed, out, beyond := make(chan struct{}), listen(t), listen(t)
	w := newWorld(t, func(c *Config) {
		c.Limits.Drain, c.Inbound[0].Listener = time.Hour, closeWatcher{c.Inbound[0].Listener, closed}
		c.Outbound = []Outbound{{Listener: out, Target: beyond.Addr().String(), ID: spiffeid.RequireFromString(other)}}
	})
	client, program := w.through(w.dialTLS(w.as(web)))
	w.stop()
	receive(t, closed)
	pass(t, client, program, "still here")
	keep(t, must(net.Dial("tcp", out.Addr().String()))) // the program can still call others
	must(beyond.Accept()).Close()
	w.setRules() // and rules still count
	wantBroken(t, client, program)
	receive(t, w.done)

	w = newWorld(t, func(c *Config) { c.Limits.Drain = time.Millisecond })
	client, program = w.through(w.dialTLS(w.as(web)))
	w.stop()
	wantBroken(t, client, program)
}

func TestProxyHeader(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.Inbound[0].ProxyProtocol = true })
	open := func() (client, program net.Conn) {
		client, program = w.dialTLS(w.as(web)), w.accepted()
		from, to := portOf(client.LocalAddr().String()), portOf(w.address)
		wantText(t, program, "\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x27\x7f\x00\x00\x01\x7f\x00\x00\x01"+
			string([]byte{byte(from >> 8), byte(from), byte(to >> 8), byte(to)})+"\xe0\x00\x18"+web)
		pass(t, program, client, "INFO")
		return client, program
	}
	v6 := &net.TCPAddr{IP: net.IPv6loopback}
	v1, v2 := "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n", string(proxyHeader(v6, v6, other))
	for _, spoofed := range []string{"", v1, v2, v2 + v1 + v2} {
		client, program := open()
		fmt.Fprint(client, spoofed+"data")
		wantText(t, program, "data")
		pass(t, client, program, v1) // later it is only data
	}
	client, program := open()
	pass(t, client, program, v1[:1])
	fmt.Fprint(client, v1[1:])
	wantBroken(t, program)
	w.awaitDenial(identity.TrafficCut, reasonProxyHeader)
}

func FuzzProxyFilter(f *testing.F) {
	for _, seed := range []string{"PROXY UNKNOWN\r\nPROXY x", string(proxyHeader(nil, nil, web)) + "x", "POST /"} {
		for _, size := range []uint8{0, 5, 12, 200} {
			f.Add([]byte(seed), size)
		}
	}
	f.Fuzz(func(t *testing.T, data []byte, size uint8) {
		signed := func(b []byte) bool {
			return bytes.HasPrefix(b, []byte(proxyV1)) || bytes.HasPrefix(b, []byte(proxyV2))
		}
		var filter proxyFilter
		var out, piece []byte
		for rest, ok := data, true; ok && len(rest) > 0; {
			n := min(int(size)+1, len(rest))
			piece, ok = filter.pass(rest[:n])
			out, rest = append(out, piece...), rest[n:]
		}
		if signed(out) || !signed(data) && !bytes.Equal(out, data) {
			t.Fatalf("%q became %q", data, out)
		}
	})
}

func TestConfigFaults(t *testing.T) {
	l := listen(t)
	_, err := New(Config{
		Inbound:  []Inbound{{Target: "8080", Protocol: "h3"}},
		Outbound: []Outbound{{Listener: l, Target: l.Addr().String()}}, Limits: Limits{Connections: -1},
	})
	for _, want := range []string{"host:port", "no listener", "h3", "itself", "SPIFFE ID", "negative"} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%v: want %q", err, want)
		}
	}
}
