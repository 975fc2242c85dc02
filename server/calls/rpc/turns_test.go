package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
)

// busy has every turn taken until the function that it returns is called.
func (l *Listener) busy() (free func()) {
	for range cap(l.turns.taken) {
		l.turns.taken <- struct{}{}
	}
	return func() {
		for range cap(l.turns.taken) {
			<-l.turns.taken
		}
	}
}

// hello begins a handshake and returns where its end is told.
func hello(t *testing.T, w *world, cert *tls.Certificate, alpn string) (net.Conn, <-chan error) {
	t.Helper()
	raw, err := net.Dial("tcp", w.port.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { raw.Close() })
	raw.SetDeadline(time.Now().Add(deadline))
	done := make(chan error, 1)
	go func() {
		c := tls.Client(raw, w.tlsClient(t, cert, alpn))
		done <- c.Handshake()
	}()
	return raw, done
}

func (w *world) waits(t *testing.T, n int) {
	t.Helper()
	eventually(t, "newcomers wait", func() bool { return int(w.port.turns.queued.Load()) == n })
}

// While all turns are taken, a newcomer may wait longer than the handshake timeout. Members and admins do not wait.
func TestNewcomersWaitForATurn(t *testing.T) {
	w := newWorldOn(t, ListenConfig{HandshakeTimeout: time.Second}).start(t)
	free := w.port.busy()
	cert := w.certificate(t, "/countersign/agent/join/a1")
	_, first := hello(t, w, cert, ALPN)
	w.waits(t, 1)
	for alpn, cert := range map[string]*tls.Certificate{
		api.ALPNRaft: w.certificate(t, "/countersign/member/m1"), api.ALPNAdmin: w.certificate(t, "/x"),
	} {
		if _, done := hello(t, w, cert, alpn); <-done != nil {
			t.Errorf("%s waits in the line of the agents", alpn)
		}
	}
	silent, err := net.Dial("tcp", w.port.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	wantClosed(t, silent) // for which the first has waited longer
	select {
	case err := <-first:
		t.Fatalf("served out of turn: %v", err)
	default:
	}
	free()
	if err := <-first; err != nil {
		t.Fatal(err)
	}
	w.waits(t, 0)
}

// A client that has had its turn, sends a little and stalls holds no turn for the rest of its handshake.
func TestStalledSecondHalves(t *testing.T) {
	w := newWorldOn(t, ListenConfig{HandshakeTimeout: 2 * deadline}).start(t)
	cert := w.certificate(t, "/countersign/agent/join/a1")
	for range cap(w.port.turns.second) + 1 {
		raw, err := net.Dial("tcp", w.port.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer raw.Close()
		_ = tls.Client(&cutShort{Conn: raw}, w.tlsClient(t, cert, ALPN)).Handshake()
	}
	hello(t, w, cert, ALPN)
	eventually(t, "the agent is in", func() bool { _, known := w.port.Counts(); return known == 1 })
}

// A client that lets the write of the answer block holds no turn meanwhile.
func TestBlockedAnswerHoldsNoTurn(t *testing.T) {
	w := newWorldOn(t, ListenConfig{HandshakeTimeout: time.Hour}).start(t)
	ours, theirs := net.Pipe() // a write blocks until all of it is read
	defer theirs.Close()
	theirs.SetDeadline(time.Now().Add(deadline))
	go w.port.handshake(t.Context(), w.port.admit(ours))
	_ = tls.Client(oneByte{theirs}, w.tlsClient(t, nil, ALPN)).Handshake()
	if served, _ := w.port.Counts(); served != 1 || len(w.port.turns.taken) != 0 {
		t.Errorf("%d are served, and %d turns are held", served, len(w.port.turns.taken))
	}
}

// oneByte reads the first byte of the answer, and gives up without a word.
type oneByte struct{ net.Conn }

func (c oneByte) Read(b []byte) (int, error) {
	_, err := c.Conn.Read(b[:1])
	return 0, errors.Join(err, errors.ErrUnsupported)
}

// cutShort sends its first message, and one byte of each later one.
type cutShort struct {
	net.Conn
	writes int
}

func (c *cutShort) Write(b []byte) (int, error) {
	if c.writes++; c.writes == 1 {
		return c.Conn.Write(b)
	}
	_, err := c.Conn.Write(b[:1])
	return len(b), err
}

// When the line is full, the newcomer is refused and the waiting connections stay.
func TestLineIsKept(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxStrangers: 1, HandshakeTimeout: time.Hour}).start(t)
	free := w.port.busy()
	cert := w.certificate(t, "/countersign/agent/join/a1")
	var waiting []<-chan error
	for i := range lineShare {
		_, done := hello(t, w, cert, ALPN)
		waiting = append(waiting, done)
		w.waits(t, i+1)
	}
	if _, done := hello(t, w, cert, ALPN); <-done == nil {
		t.Error("a newcomer is served out of turn")
	}
	w.port.mu.Lock()
	w.port.cfg.MaxStrangers = lineShare // all of them may be served at once
	w.port.mu.Unlock()
	free()
	for _, done := range waiting {
		if err := <-done; err != nil {
			t.Errorf("who waited was thrown out: %v", err)
		}
	}
}

// A later crowd evicts a served connection only after ServedFor.
func TestServedBeforeACrowd(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxStrangers: 2, HandshakeTimeout: time.Hour}).start(t)
	first, second := w.dial(t, nil), w.dial(t, nil)
	for _, c := range []*grpc.ClientConn{first, second} {
		if err := checkHealth(t, c); err != nil {
			t.Fatal(err)
		}
	}
	if _, done := hello(t, w, nil, ALPN); <-done == nil {
		t.Error("a newcomer takes the place of who is served")
	}
	w.port.mu.Lock()
	w.port.served.Front().Value.(*stranger).since = time.Now().Add(-w.port.cfg.ServedFor)
	w.port.mu.Unlock()
	if _, done := hello(t, w, nil, ALPN); <-done != nil {
		t.Error("who stays for long keeps others out")
	}
	if err := checkHealth(t, second); err != nil {
		t.Errorf("who came later was thrown out: %v", err)
	}
}

// A few machines that begin handshakes and never go on keep no agent out, however new their connections are.
func TestServedBesideAGreedyAddress(t *testing.T) {
	const most = 8
	w := newWorldOn(t, ListenConfig{MaxStrangers: most, HandshakeTimeout: time.Hour, ServedFor: time.Hour}).start(t)
	from := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
	for range most {
		raw, err := from.Dial("tcp", w.port.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer raw.Close()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go tls.Client(deaf{raw}, w.tlsClient(t, nil, ALPN)).HandshakeContext(ctx)
	}
	eventually(t, "all places are taken", func() bool {
		w.port.mu.Lock()
		defer w.port.mu.Unlock()
		return w.port.served.Len() == most
	})
	cert := w.certificate(t, "/countersign/agent/join/a1")
	if _, done := hello(t, w, cert, ALPN); <-done != nil {
		t.Error("an agent is kept out")
	}
}

// What strangers say before their turn takes little memory, however many there are.
func TestLongHello(t *testing.T) {
	w := newWorld(t).start(t)
	free := w.port.busy()
	defer free()
	raw, err := net.Dial("tcp", w.port.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	raw.SetDeadline(time.Now().Add(deadline))
	long := []string{ALPN}
	for range 100 {
		long = append(long, strings.Repeat("x", 255))
	}
	err = tls.Client(raw, w.tlsClient(t, nil, long...)).Handshake()
	if err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("it waits for its turn: %v", err)
	}
}

// leavesTheLine makes a client hang up while it waits for its turn.
func (w *world) leavesTheLine(t *testing.T) {
	t.Helper()
	free := w.port.busy()
	gone, _ := hello(t, w, nil, ALPN)
	w.waits(t, 1)
	gone.Close()
	free()
	eventually(t, "it is known to have left", func() bool { return strings.Contains(w.log.String(), errLeft.Error()) })
}

// No served connection is evicted for a client that hung up in the line.
func TestNobodyGivesWayForWhoLeft(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxStrangers: 1, HandshakeTimeout: time.Hour, ServedFor: time.Nanosecond}).start(t)
	served := w.dial(t, nil)
	if err := checkHealth(t, served); err != nil {
		t.Fatal(err)
	}
	w.port.mu.Lock()
	its := w.port.served.Front().Value.(*stranger)
	w.port.mu.Unlock()
	w.leavesTheLine(t)
	w.port.mu.Lock()
	defer w.port.mu.Unlock()
	if its.element == nil {
		t.Error("who was served was thrown out")
	}
}

// A client that hung up while waiting is not served, and a slow client holds no turn.
func TestTurnsThatNobodyUses(t *testing.T) {
	w := newWorldOn(t, ListenConfig{HandshakeTimeout: time.Hour}).start(t)
	w.leavesTheLine(t)

	for range 2 * cap(w.port.turns.taken) {
		raw, err := net.Dial("tcp", w.port.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer raw.Close()
		c := tls.Client(deaf{raw}, w.tlsClient(t, nil, ALPN))
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go c.HandshakeContext(ctx)
	}
	if _, done := hello(t, w, nil, ALPN); <-done != nil {
		t.Error("nobody else is served")
	}
}

// deaf never reads an answer.
type deaf struct{ net.Conn }

func (d deaf) Read([]byte) (int, error) { select {} }

func TestStartingMemberTurnsAwayACrowd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // the clock stands still, so the limit does not refill
		var starting atomic.Bool
		starting.Store(true)
		line := newTurns()
		config := line.configure(&tls.Config{}, starting.Load)
		greet := func(alpn string) error {
			conn := &turn{of: line, begun: func(bool) error { return nil }}
			defer conn.finish()
			_, err := config.GetConfigForClient(&tls.ClientHelloInfo{Conn: conn, SupportedProtos: []string{alpn}})
			return err
		}
		for i := range startingBurst {
			if err := greet(ALPN); err != nil {
				t.Fatalf("agent %d: %v", i, err)
			}
		}
		if err := greet(ALPN); !errors.Is(err, errStarting) {
			t.Errorf("one agent too many: %v", err)
		}
		if err := errors.Join(greet(api.ALPNRaft), greet(api.ALPNMember), greet(api.ALPNAdmin)); err != nil {
			t.Errorf("members and admins: %v", err)
		}
		starting.Store(false)
		if err := greet(ALPN); err != nil {
			t.Errorf("after the start: %v", err)
		}
	})
}
