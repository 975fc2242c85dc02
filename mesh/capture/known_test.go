package capture

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/mesh"
)

// learning is a pod whose proxy does with each connection what its first byte says. It dials nothing, as for an import.
type learning struct {
	*space
	relay relay
	asked atomic.Int32
	down  atomic.Bool // every held connect is refused
}

const thenAnswer, thenEnd, thenReset, thenAnswerAndReset = "a", "e", "r", "b"

func newLearning(t *testing.T) (pod *learning, far *space) {
	pod = &learning{}
	pod.space, far = newPair(t)
	pod.capture(validRequest())
	for _, f := range families {
		pod.listen(mesh.ProxyUser, f.loopback+":4810", func(c *net.TCPConn) {
			then := make([]byte, 1)
			c.Read(then)
			if string(then) == thenAnswer || string(then) == thenAnswerAndReset {
				c.Write(then)
			}
			if string(then) == thenReset || string(then) == thenAnswerAndReset {
				c.SetLinger(0)
			}
		})
	}
	go pod.openQueue(&pod.relay).Serve(t.Context(), func(context.Context, netip.AddrPort, netip.AddrPort) error {
		if pod.asked.Add(1); pod.down.Load() {
			return unix.ECONNREFUSED
		}
		return nil
	})
	return pod, far
}

// call returns once the proxy has ended the connection, and reports whether the connect was held.
func (p *learning) call(address, then string) (held bool) {
	p.t.Helper()
	before := p.asked.Load()
	c, err := p.dialWith(net.Dialer{}, programUser, address)
	if err != nil {
		p.t.Fatalf("to %s: %v", address, err)
	}
	defer c.Close()
	io.WriteString(c, then)
	if _, err := io.ReadAll(c); err != nil && !errors.Is(err, unix.ECONNRESET) {
		p.t.Fatalf("from %s: %v", address, err)
	}
	return p.asked.Load() != before
}

func TestOnlyAnUnknownDestinationIsHeld(t *testing.T) {
	t.Parallel()
	pod, _ := newLearning(t)
	for _, f := range families {
		for i, c := range []struct {
			address, then string
			held          bool
		}{
			{f.far + ":80", thenAnswer, true},
			{f.far + ":80", thenEnd, false},
			{f.far + ":80", thenAnswerAndReset, false},
			{f.far + ":90", thenReset, true},
			{f.second + ":80", thenReset, true},
			{f.second + ":80", thenEnd, true},
			{f.far + ":80", thenReset, false},
			{f.far + ":80", thenAnswer, true},
			{f.far + ":80", thenAnswer, false},
		} {
			if held := pod.call(c.address, c.then); held != c.held {
				t.Errorf("call %d, to %s: held: %t, want %t", i, c.address, held, c.held)
			}
		}
	}
	pod.capture(validRequest()) // as after the agent's restart
	pod.down.Store(true)
	for _, f := range families {
		pod.call(f.far+":80", thenReset)
		for range 2 {
			pod.want(programUser, f.far+":80", "refused")
		}
	}
}

func TestDestinationsAreLearnedWithoutTheAgent(t *testing.T) {
	t.Parallel()
	pod, _ := newLearning(t)
	pod.relay.stop()
	pod.call("192.0.2.2:80", thenAnswer)
	go pod.openQueue(&pod.relay).Serve(t.Context(), func(context.Context, netip.AddrPort, netip.AddrPort) error {
		return unix.ECONNREFUSED
	})
	pod.call("192.0.2.2:80", thenAnswer)
	pod.want(programUser, "192.0.2.3:80", "refused")
}

// A destination that drops packets is forgotten before the proxy's dial times out.
func TestASilentDestinationIsForgotten(t *testing.T) {
	t.Parallel()
	pod, far := newLearning(t)
	far.greet("far", 80, 90)
	for _, f := range families {
		pod.call(f.far+":80", thenAnswer)
		pod.call(f.far+":90", thenAnswer)
		pod.want(mesh.ProxyUser, f.far+":90", "far")
	}
	// Each connection's first SYN is lost, so the dial succeeds only after the proxy has repeated it.
	far.run("nft", `table inet lossy { chain c { type filter hook input priority 0
		tcp dport 80 tcp flags syn numgen inc mod 2 == 0 drop
	}; }`, "-f", "-")
	for _, f := range families {
		pod.want(mesh.ProxyUser, f.far+":80", "far")
		if lost, healthy := pod.call(f.far+":80", thenAnswer), pod.call(f.far+":90", thenAnswer); !lost || healthy {
			t.Errorf("%s: held after a lost SYN: %t, and without one: %t", f.far, lost, healthy)
		}
	}
}

// A health check may reset its connection before the proxy can. HAProxy's does not even complete the handshake.
func TestAResetHandshakeIsForgotten(t *testing.T) {
	t.Parallel()
	pod, far := newLearning(t)
	far.greet("far", 80)
	pod.run("nft", `table inet hasty { chain c { type filter hook output priority raw
		tcp dport 70 tcp flags == ack drop
	}; }`, "-f", "-")
	check := func(address string) {
		t.Helper()
		c, err := pod.dialWith(net.Dialer{}, programUser, address)
		if err != nil {
			t.Fatalf("to %s: %v", address, err)
		}
		c.SetLinger(0)
		c.Close()
	}
	for _, f := range families {
		check(f.far + ":70")
		check(f.far + ":80")
		check(f.far + ":90")
		pod.want(mesh.ProxyUser, f.far+":80", "far")
		pod.want(mesh.ProxyUser, f.far+":90", "refused")
	}
	pod.down.Store(true)
	for _, f := range families {
		pod.want(programUser, f.far+":70", "refused")
		check(f.far + ":80")
		pod.want(programUser, f.far+":90", "refused")
	}
}

// Another pod must not decide which destinations count as dead, or fill the set of those that have accepted.
func TestAStraySYNACKRevivesNothing(t *testing.T) {
	t.Parallel()
	pod, far := newPair(t)
	pod.capture(validRequest())
	pod.startProxy()
	pod.want(mesh.ProxyUser, "192.0.2.2:90", "refused")
	pod.want(programUser, "192.0.2.2:90", "refused")

	// It goes from 192.0.2.2:90 to 192.0.2.1:9, and has the checksum for those addresses.
	segment := []byte{0, 90, 0, 9, 0, 0, 0, 1, 0, 0, 0, 1, 5 << 4, flagSYN | flagACK, 0, 1, 0x2b, 0x69, 0, 0}
	if err := far.as(0, func() error {
		c, err := net.Dial("ip4:tcp", "192.0.2.1")
		if err != nil {
			return err
		}
		defer c.Close()
		_, err = c.Write(segment)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	pod.want(programUser, "192.0.2.2:90", "refused")
}

// A client of a dual-stack Service goes on to its second address only if the connect to the first one fails.
func TestADeadDestinationIsRefusedWithoutTheAgent(t *testing.T) {
	t.Parallel()
	pod, far := newPair(t)
	pod.capture(validRequest())
	pod.startProxy()
	far.run("nft", `table inet closed { chain c { type filter hook input priority 0
		tcp dport 91 drop
	}; }`, "-f", "-")
	predial := func(_ context.Context, _, to netip.AddrPort) error {
		var d net.Dialer
		if to.Port() == 91 { // it is silent, and the verdict must come before the program repeats its SYN
			d.Timeout = answerWithin / 2
		}
		c, err := pod.dialWith(d, mesh.ProxyUser, to.String())
		if err != nil {
			return unix.ECONNREFUSED
		}
		return c.Close()
	}
	var agent relay
	go pod.openQueue(&agent).Serve(t.Context(), predial)
	wantAll := func(port, want string) {
		t.Helper()
		for _, f := range families {
			pod.want(programUser, f.far+port, want)
		}
	}
	redial := func(port string) {
		for _, f := range families {
			predial(t.Context(), netip.AddrPort{}, netip.MustParseAddrPort(f.far+port))
		}
	}

	wantAll(":90", "refused")
	agent.stop()
	wantAll(":90", "refused")
	for _, port := range []string{":90", ":91"} {
		redial(port)
		wantAll(port, "refused")
	}

	// The next redial finds a server that has started.
	far.greet("far", 90, 92)
	redial(":90")
	wantAll(":90", "out far")
	wantAll(":92", "out far")

	// The failure of a call that the proxy has accepted does not refuse the next call.
	for _, f := range families {
		if c, got := pod.open(net.Dialer{}, programUser, f.far+":93"); c == nil {
			t.Fatalf("to %s:93: %q, want the proxy to accept", f.far, got)
		} else {
			c.Close()
		}
	}
	far.greet("far", 93)
	wantAll(":93", "out far")

	pod.capture(validRequest())
	queue := pod.openQueue(&agent) // nobody serves the queue yet, as if the agent were frozen
	for _, f := range families {
		pod.want(mesh.ProxyUser, f.far+":94", "refused")
		pod.want(programUser, f.far+":94", "refused")
	}
	queue.Close()

	go pod.openQueue(&agent).Serve(t.Context(), predial)
	far.greet("far", 94)
	wantAll(":94", "out far")
}

// Nobody redials while the agent hangs, after a restart of the proxy, or in the first moments of an outage. A client's
// last call may also have been long before that.
func TestADeadDestinationIsRefusedIfNobodyRedials(t *testing.T) {
	t.Parallel()
	pod, far := newPair(t)
	pod.capture(validRequest())
	stopProxy := pod.startProxy()
	far.greet("far", 80)
	for _, f := range families {
		for _, port := range []string{":90", ":91", ":92"} {
			pod.want(mesh.ProxyUser, f.far+port, "refused")
		}
	}
	wantFallback := func(port string) {
		t.Helper()
		for _, f := range families {
			pod.want(programUser, f.far+port, "refused")
			pod.want(programUser, f.far+":80", "out far")
		}
	}

	// The agent hangs, so each connect to a new destination takes a second, and the dials above grow old.
	var agent relay
	queue := pod.openQueue(&agent)
	for range 3 {
		wantFallback(":90")
	}

	queue.Close()
	agent.stop()
	wantFallback(":91")

	stopProxy()
	pod.startProxy()
	wantFallback(":92")
}

// The proxy does not redial after the failure of a call that it has accepted, however long that call's dial takes.
func TestARepeatedSYNMakesNothingDead(t *testing.T) {
	t.Parallel()
	pod, far := newLearning(t)
	pod.relay.stop()
	far.run("nft", `table inet closed { chain c { type filter hook input priority 0
		tcp dport 91 drop
	}; }`, "-f", "-")
	// This stands for the time that passes between the first SYN and a later one.
	pod.run("nft", `table inet countersign_hold { chain expire { type filter hook output priority 10
		tcp dport 91 delete @accepted4 { ip daddr . tcp dport }
	}; }`, "-f", "-")

	const address = "192.0.2.2:91"
	dialInVain := func(timeout time.Duration) {
		t.Helper()
		if _, err := pod.dialWith(net.Dialer{Timeout: timeout}, mesh.ProxyUser, address); err == nil {
			t.Fatal("the silent destination has accepted")
		}
	}
	pod.call(address, thenReset)
	dialInVain(1500 * time.Millisecond)
	pod.call(address, thenReset)

	// The second of these dials belongs to no call that the proxy has accepted.
	dialInVain(answerWithin)
	dialInVain(answerWithin)
	pod.want(programUser, address, "refused")
}
