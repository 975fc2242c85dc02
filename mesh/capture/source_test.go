package capture

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/mesh"
)

func addrOf(host string) netip.Addr { return netip.MustParseAddr(strings.Trim(host, "[]")) }

// dialFrom dials as the proxy does for a caller.
func (s *space) dialFrom(caller netip.Addr, user int, program netip.AddrPort) (c *net.TCPConn, err error) {
	err = s.as(user, func() error {
		conn, err := dialSwapped(s.t.Context(), caller, program)
		if err == nil {
			c = conn.(*net.TCPConn)
			c.SetDeadline(time.Now().Add(patience))
		}
		return err
	})
	return c, err
}

// tellAddresses makes a program that greets with its caller's address and its own, and then echoes.
func (s *space) tellAddresses(port int) {
	s.listen(programUser, fmt.Sprint(":", port), func(c *net.TCPConn) {
		fmt.Fprintln(c, c.RemoteAddr().(*net.TCPAddr).IP, c.LocalAddr())
		copyAll(c, c)
	})
}

func TestProgramSeesItsCaller(t *testing.T) {
	pod, far := newPair(t)
	pod.tellAddresses(80)
	far.tellAddresses(80)
	pod.capture(validRequest())
	pod.startProxy()
	var open []*net.TCPConn
	for _, f := range families {
		for _, caller := range []string{f.far, f.second} {
			c, got := far.open(net.Dialer{LocalAddr: &net.TCPAddr{IP: addrOf(caller).AsSlice()}}, 0, f.pod+":80")
			if want := fmt.Sprintf("in %s %s:80", addrOf(caller), f.pod); got != want {
				t.Fatalf("%q, want %q", got, want)
			}
			defer c.Close()
			// Peers call each other on the same port.
			open = append(open, c,
				pod.want(programUser, caller+":80", fmt.Sprintf("out %s %s:80", addrOf(f.pod), caller)))
		}
		// The caller uses the very port from which the program sees another of its connections.
		inner := must(pod.dialFrom(addrOf(f.far), mesh.ProxyUser, netip.MustParseAddrPort(f.pod+":80")))
		defer inner.Close()
		same := net.Dialer{LocalAddr: &net.TCPAddr{
			IP: addrOf(f.far).AsSlice(), Port: inner.LocalAddr().(*net.TCPAddr).Port,
		}}
		c, got := far.open(same, 0, f.pod+":80")
		if !strings.HasPrefix(got, "in "+addrOf(f.far).String()) {
			t.Fatalf("from the same port: %s", got)
		}
		defer c.Close()
		open = append(open, inner, c)
	}
	pod.capture(validRequest())
	for _, c := range open {
		if err := echo(c); err != nil {
			t.Errorf("%s to %s: %v", c.LocalAddr(), c.RemoteAddr(), err)
		}
	}
}

func TestOnlyTheProxyChoosesASourceAddress(t *testing.T) {
	pod, _ := newMeshed(t)
	pod.capture(validRequest())
	pod.startProxy()
	for _, f := range families {
		for user, want := range map[int]string{mesh.ProxyUser: "pod\n", programUser: "out ", 0: "out "} {
			c := must(pod.dialFrom(addrOf(f.far), user, netip.MustParseAddrPort(f.pod+":80")))
			got := make([]byte, 4)
			if c.Read(got); string(got) != want {
				t.Errorf("user %d as %s: %q, want %q", user, f.far, got, want)
			}
			c.Close()
		}
	}
}

func TestCallToTheProgramNeverLeavesThePod(t *testing.T) {
	pod, _ := newMeshed(t)
	pod.capture(validRequest())
	pod.run("nft", "table inet other { chain c { type filter hook output priority raw; tcp dport 80 notrack; }; }",
		"-f", "-")
	for _, f := range families {
		_, err := pod.dialFrom(addrOf(f.far), mesh.ProxyUser, netip.MustParseAddrPort(f.pod+":80"))
		if !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("untracked, as %s: %v", f.far, err)
		}
	}
}

// The tracking entry of a swapped connection outlasts it here, and the next connection has the same addresses.
func TestSwapIsNotInherited(t *testing.T) {
	pod, _ := newMeshed(t)
	pod.capture(validRequest())
	pod.startProxy()
	pod.run("sh", "echo 100 > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close")
	for _, f := range families {
		for _, user := range []int{programUser, mesh.ProxyUser} {
			first := must(pod.dialFrom(addrOf(f.far), mesh.ProxyUser, netip.MustParseAddrPort(f.pod+":80")))
			first.Read(make([]byte, 4))
			first.SetLinger(0)
			first.Close()
			c, got := pod.open(fromPort(first.LocalAddr().(*net.TCPAddr).Port), user, f.far+":80")
			if c != nil {
				c.Close()
			}
			if got != "refused" && !strings.HasSuffix(got, "far") {
				t.Errorf("user %d to %s: %s", user, f.far, got)
			}
		}
	}
}

func TestSourceUnderAnOlderAgent(t *testing.T) {
	pod, _ := newPair(t)
	pod.tellAddresses(80)
	var source Source
	seen := func(caller netip.Addr) (from string) {
		err := pod.as(mesh.ProxyUser, func() error {
			source.Detect(t.Context())
			c, err := source.Dial(t.Context(), caller, netip.MustParseAddrPort("192.0.2.1:80"))
			if err != nil {
				return err
			}
			defer c.Close()
			_, err = fmt.Fscan(c, &from)
			return err
		})
		if err != nil {
			t.Error(err)
		}
		return from
	}
	older := func() {
		if err := pod.as(0, func() error { return writeRules(validRequest(), podA, dialects()) }); err != nil {
			t.Fatal(err)
		}
	}
	caller := addrOf("192.0.2.2")
	if older(); seen(caller) != "192.0.2.1" {
		t.Error("without the rules, the program must see the pod's address")
	}
	if pod.capture(validRequest()); seen(caller) != "192.0.2.2" {
		t.Error("after an upgrade, the program must see the caller")
	}
	if older(); seen(caller) != "192.0.2.2" {
		t.Error("after a rollback, the program must still see the caller")
	}
	for _, local := range []netip.Addr{{}, addrOf("127.0.0.1"), addrOf("192.0.2.1"), addrOf("::1")} {
		if got := seen(local); got != "192.0.2.1" {
			t.Errorf("caller %s is seen as %s", local, got)
		}
	}
}

func TestClosedPortRefusesTheCaller(t *testing.T) {
	pod, far := newMeshed(t)
	pod.capture(validRequest())
	pod.startProxy()
	say := func(c *net.TCPConn) { fmt.Fprintln(c, "pod") }
	pod.listen(programUser, "127.0.0.1:91", say)
	pod.listen(programUser, "192.0.2.1:92", say)
	for _, f := range families {
		far.want(0, f.pod+":90", "refused")
		far.want(0, f.pod+":91", "refused")
	}
	far.want(0, "192.0.2.1:92", "in pod")
	far.want(0, "[2001:db8::1]:92", "refused")
	// A skipped port that is bound after the rules were written.
	later := validRequest()
	later.SkipInbound = []uint16{93}
	pod.capture(later)
	far.want(0, "192.0.2.1:93", "refused")
	pod.listen(programUser, ":93", say)
	far.want(0, "192.0.2.1:93", "pod")
	// Two sockets share a port, and the caller's node has translated another port to it, as for a hostPort.
	shared := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return c.Control(func(fd uintptr) { unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1) })
	}}
	for range 2 {
		pod.listenWith(shared, programUser, ":94", say)
	}
	far.run("nft", "table inet node { chain c { type nat hook output priority -100; "+
		"tcp dport 8094 dnat ip to 192.0.2.1:94; }; }", "-f", "-")
	far.want(0, "192.0.2.1:8094", "in pod")
	far.want(0, "[2001:db8::1]:94", "in pod")
	l := pod.listen(programUser, ":90", say)
	far.want(0, "[2001:db8::1]:90", "in pod")
	l.Close()
	if _, err := far.dialWith(net.Dialer{}, 0, "192.0.2.1:90"); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("after the program has stopped: %v", err)
	}
}
