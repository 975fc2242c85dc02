package capture

import (
	"errors"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/mesh"
)

func newMeshed(t *testing.T) (pod, far *space) {
	pod, far = newPair(t)
	pod.greet("pod", 80, 81, 82, 4812)
	far.greet("far", 80, 81, 82)
	return pod, far
}

func TestRedirect(t *testing.T) {
	pod, far := newMeshed(t)
	pod.capture(validRequest())
	stop := pod.startProxy()
	var open []*net.TCPConn
	var multipath net.Dialer
	multipath.SetMultipathTCP(true)
	for _, f := range families {
		open = append(open,
			pod.want(programUser, f.far+":80", "out far"),
			pod.want(0, f.far+":80", "out far"),
			pod.want(programUser, f.far+":81", "out far"),
			pod.want(programUser, f.far+":82", "far"),
			pod.want(mesh.ProxyUser, f.far+":80", "far"),
			pod.want(programUser, f.pod+":80", "pod"),
			pod.want(programUser, f.loopback+":80", "pod"),
			far.want(0, f.pod+":80", "in pod"),
			far.want(mesh.ProxyUser, f.pod+":82", "in pod"),
			far.want(0, f.pod+":81", "pod"),
			far.want(0, f.pod+":4812", "pod"))
		pod.want(programUser, f.loopback+":1", "refused")
		pod.want(mesh.ProxyUser, f.far+":90", "refused")
		far.want(0, f.pod+":4811", "refused")
		if c, got := pod.open(multipath, programUser, f.far+":80"); got != "out far" || c.Close() != nil {
			t.Errorf("Multipath TCP out: %s", got)
		}
		if c, got := far.open(multipath, 0, f.pod+":80"); got != "in pod" || c.Close() != nil {
			t.Errorf("Multipath TCP in: %s", got)
		}
	}

	pod.capture(validRequest())
	for _, c := range open {
		if err := echo(c); err != nil {
			t.Errorf("after a repeat: %v", err)
		}
	}

	stop()
	for _, f := range families {
		pod.want(programUser, f.far+":80", "refused")
		far.want(0, f.pod+":80", "refused")
		pod.want(programUser, f.far+":82", "far")
	}

	none := validRequest()
	none.SkipInbound, none.SkipOutbound = nil, nil
	pod.capture(none)
	pod.want(programUser, "192.0.2.2:82", "refused")
	far.want(0, "192.0.2.1:81", "refused")
}

func TestRepeatWritesTheSameRules(t *testing.T) {
	pod, r := newSpace(t), validRequest()
	r.SkipInbound, r.SkipOutbound = nil, nil
	for i := range uint16(maxSkipped) {
		r.SkipInbound, r.SkipOutbound = append(r.SkipInbound, r.Probe+i), append(r.SkipOutbound, 65535-i)
	}
	pod.capture(r)
	first := pod.run("nft", "", "list", "ruleset")
	pod.capture(r)
	if second := pod.run("nft", "", "list", "ruleset"); first != second || !strings.Contains(first, "65535") {
		t.Errorf("first:\n%s\nsecond:\n%s", first, second)
	}
}

func TestGuardEndsOlderConnections(t *testing.T) {
	for name, before := range map[string]string{
		"unknown to tracking": "",
		"tracked":             "table inet other { chain c { type filter hook output priority 0; ct state new; }; }",
	} {
		t.Run(name, func(t *testing.T) {
			pod, far := newMeshed(t)
			pod.run("nft", before, "-f", "-")
			var old, own []*net.TCPConn
			for _, f := range families {
				old = append(old, pod.want(programUser, f.far+":80", "far"), far.want(0, f.pod+":80", "pod"))
				own = append(own, pod.want(mesh.ProxyUser, f.far+":80", "far"))
			}
			pod.capture(validRequest())
			pod.startProxy()
			for _, c := range old {
				if err := echo(c); !errors.Is(err, unix.ECONNRESET) {
					t.Errorf("%s to %s: %v, want a reset", c.LocalAddr(), c.RemoteAddr(), err)
				}
			}
			for _, c := range own {
				if err := echo(c); err != nil {
					t.Errorf("the proxy's own: %v", err)
				}
			}
		})
	}
}

func TestGuardRefusesUntracked(t *testing.T) {
	pod, far := newMeshed(t)
	pod.capture(validRequest())
	pod.startProxy()
	pod.run("nft", `table inet other {
		chain out { type filter hook output priority raw; tcp dport 80 notrack; }
		chain in { type filter hook prerouting priority raw; tcp dport 80 notrack; }
	}`, "-f", "-")
	for _, f := range families {
		pod.want(programUser, f.far+":80", "refused")
		far.want(0, f.pod+":80", "refused")
	}
}

func TestProgramOnThePortOfADeadProxy(t *testing.T) {
	pod, far := newMeshed(t)
	pod.capture(validRequest())
	pod.greet("squatter", 4810, 4811)
	brief := net.Dialer{Timeout: 50 * time.Millisecond} // a slow machine can only make this pass
	for _, f := range families {
		if c, got := far.open(brief, 0, f.pod+":80"); c != nil {
			t.Errorf("inbound reached %s", got)
		}
		if c, got := pod.open(brief, programUser, f.far+":80"); c != nil {
			t.Errorf("outbound reached %s", got)
		}
	}
}

func fromPort(port int) net.Dialer {
	return net.Dialer{
		LocalAddr: &net.TCPAddr{Port: port},
		Control: func(_, _ string, c syscall.RawConn) error {
			return c.Control(func(fd uintptr) { unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEADDR, 1) })
		},
	}
}

// The program and the proxy use the same source port one after the other, and the first connection ends with a reset.
func TestSourcePortChangesHands(t *testing.T) {
	for _, tuned := range []bool{true, false} {
		pod, far := newPair(t)
		far.listen(0, ":80", func(c *net.TCPConn) {
			io.WriteString(c, "far\n")
			c.Read(make([]byte, 1))
			c.SetLinger(0)
		})
		pod.capture(validRequest())
		pod.startProxy()
		if !tuned {
			pod.as(0, func() error {
				return os.WriteFile("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close", []byte("100"), 0)
			})
		}
		greeting := map[int]string{programUser: "out far", mesh.ProxyUser: "far"}
		for _, f := range families {
			for i, users := range [][2]int{{programUser, mesh.ProxyUser}, {mesh.ProxyUser, programUser}} {
				c, got := pod.open(fromPort(2000+i), users[0], f.far+":80")
				if got != greeting[users[0]] || !errors.Is(echo(c), unix.ECONNRESET) {
					t.Fatalf("the first connection: %s", got)
				}
				c.Close()
				c, got = pod.open(fromPort(2000+i), users[1], f.far+":80")
				if got != greeting[users[1]] && (tuned || got != "refused") {
					t.Errorf("tuned %v: user %d after user %d to %s: %s", tuned, users[1], users[0], f.far, got)
				}
				if c != nil {
					c.Close()
				}
			}
		}
	}
}

// The proxy calls the program from one address for all callers, and closes first if they do.
func TestPortsInTimeWaitAreUsedAgain(t *testing.T) {
	pod, _ := newMeshed(t)
	pod.capture(validRequest())
	if err := pod.as(0, func() error {
		return os.WriteFile("/proc/sys/net/ipv4/ip_local_port_range", []byte("40000 40000"), 0)
	}); err != nil {
		t.Fatal(err)
	}
	first := pod.want(mesh.ProxyUser, "192.0.2.1:80", "pod")
	first.CloseWrite()
	io.ReadAll(first)
	first.Close()
	// The kernel waits one second instead of sixty, and does not tell when that is over.
	for end := time.Now().Add(patience); ; time.Sleep(50 * time.Millisecond) {
		if c, got := pod.open(net.Dialer{}, mesh.ProxyUser, "192.0.2.1:80"); c != nil {
			c.Close()
			return
		} else if time.Now().After(end) {
			t.Fatal(got)
		}
	}
}

// With few source ports, each changes hands between program and proxy many times. The rules are rewritten meanwhile.
func TestManyQuickConnections(t *testing.T) {
	pod, far := newMeshed(t)
	// The server ends each connection, in order or by a reset, so that no port of the pod is held in TIME-WAIT.
	for _, s := range []*space{pod, far} {
		s.listen(programUser, ":90", func(c *net.TCPConn) {
			io.WriteString(c, "program\n")
			how := make([]byte, 1)
			if c.Read(how); how[0] == 'r' {
				c.SetLinger(0)
			}
		})
	}
	pod.capture(validRequest())
	pod.startProxy()
	if err := pod.as(0, func() error {
		return os.WriteFile("/proc/sys/net/ipv4/ip_local_port_range", []byte("40000 40999"), 0)
	}); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	for _, f := range families {
		for _, way := range []struct {
			from     *space
			to, want string
		}{{pod, f.far, "out program"}, {pod, f.second, "out program"}, {far, f.pod, "in program"}} {
			wg.Go(func() {
				for i := range 800 {
					c, got := way.from.open(net.Dialer{}, programUser, way.to+":90")
					if got != way.want {
						t.Errorf("connection %d to %s: %s", i, way.to, got)
						return
					}
					if i%3 == 2 {
						c.SetLinger(0)
					} else {
						c.Write([]byte{"fr"[i%3]})
						if _, err := c.Read(make([]byte, 1)); err != io.EOF && !errors.Is(err, unix.ECONNRESET) {
							t.Errorf("the end of connection %d to %s: %v", i, way.to, err)
						}
					}
					c.Close()
				}
			})
		}
	}
	for range 10 {
		pod.capture(validRequest())
	}
	wg.Wait()
	// A stall shows as a repeated SYN, and counts do not depend on the machine's speed. One cause is part of
	// any redirect: a SYN meets the proxy's socket in TIME-WAIT with the timestamps of another destination. The kernel
	// repeats that SYN within milliseconds. Older kernels do not count it.
	for _, s := range []*space{pod, far} {
		lines := strings.Split(s.run("cat", "", "/proc/self/net/netstat"), "\n")
		counts := map[string]int{}
		for i, name := range strings.Fields(lines[0]) {
			counts[name], _ = strconv.Atoi(strings.Fields(lines[1])[i])
		}
		if quick, ok := counts["PAWSTimewait"]; ok && counts["TCPSynRetrans"] > quick {
			t.Errorf("%d SYNs were repeated, only %d of them at once", counts["TCPSynRetrans"], quick)
		}
	}
}
