package gateway

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/mesh"
)

const (
	db       = "5432.db.shop." + mesh.ServerName
	patience = 30 * time.Second // after which a test that hangs fails
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

type recorder struct {
	net.Conn
	sent []byte
}

func (r *recorder) Write(p []byte) (int, error) {
	r.sent = bytes.Clone(p)
	return 0, io.ErrClosedPipe
}

func hello(name string) string {
	var r recorder
	_ = tls.Client(&r, &tls.Config{ServerName: name, CurvePreferences: []tls.CurveID{tls.X25519}}).Handshake()
	return string(r.sent)
}

// world is a gateway that exports db, and the listener of that Service's pod.
type world struct {
	*Gateway
	t    *testing.T
	pod  *net.TCPListener
	stop context.CancelFunc
	done chan error

	directory sync.Mutex
	addresses []string
	err       error
	watchers  map[*func()]bool
}

func listen(t *testing.T) *net.TCPListener {
	l := must(net.Listen("tcp", "127.0.0.1:0")).(*net.TCPListener)
	t.Cleanup(func() { l.Close() })
	return l
}

func newWorld(t *testing.T, edit func(*Gateway)) *world {
	w := &world{t: t, pod: listen(t), done: make(chan error, 1), watchers: map[*func()]bool{}}
	w.addresses = []string{w.pod.Addr().String()}
	w.Gateway = must(New(Config{Listener: listen(t), Route: w.route, Watch: w.watch, Drain: -1}))
	if edit != nil {
		edit(w.Gateway)
	}
	var ctx context.Context
	ctx, w.stop = context.WithCancel(context.Background())
	go func() { w.done <- w.Run(ctx); close(w.done) }()
	t.Cleanup(func() {
		w.stop()
		if err := <-w.done; err != nil {
			t.Error(err)
		}
		if len(w.watchers)+w.waiting.count+w.young.count+len(w.lookups.asking) > 0 || w.Stats().Open != 0 {
			t.Error("the gateway has left something behind")
		}
	})
	return w
}

func (w *world) route(_ context.Context, name string) ([]string, error) {
	w.directory.Lock()
	defer w.directory.Unlock()
	if name != db {
		return nil, errors.New("not exported")
	}
	return w.addresses, w.err
}

func (w *world) watch(_ string, changed func()) func() {
	w.directory.Lock()
	defer w.directory.Unlock()
	w.watchers[&changed] = true
	return func() {
		w.directory.Lock()
		defer w.directory.Unlock()
		delete(w.watchers, &changed)
	}
}

func (w *world) answer(err error, addresses ...string) {
	w.directory.Lock()
	defer w.directory.Unlock()
	w.addresses, w.err = addresses, err
	for changed := range w.watchers {
		(*changed)()
	}
}

func (w *world) keep(c net.Conn) *net.TCPConn {
	c.SetDeadline(time.Now().Add(patience))
	w.t.Cleanup(func() { c.Close() })
	return c.(*net.TCPConn)
}

func (w *world) send(from, text string) *net.TCPConn {
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	c := w.keep(must(d.Dial("tcp", w.cfg.Listener.Addr().String())))
	io.WriteString(c, text)
	return c
}

func (w *world) reach(from string) (client, pod *net.TCPConn) {
	w.t.Helper()
	text := hello(db)
	client = w.send(from, "")
	w.pod.SetDeadline(time.Now().Add(patience))
	io.WriteString(client, text)
	pod = w.keep(must(w.pod.Accept()))
	w.want(pod, text)
	return client, pod
}

func (w *world) through(from string) (client, pod *net.TCPConn) {
	w.t.Helper()
	client, pod = w.reach(from)
	w.pass(pod, client, "\x16 ServerHello")
	return client, pod
}

func (w *world) pass(from, to net.Conn, text string) {
	w.t.Helper()
	io.WriteString(from, text)
	w.want(to, text)
}

func (w *world) want(from net.Conn, text string) {
	w.t.Helper()
	got := make([]byte, len(text))
	if _, err := io.ReadFull(from, got); err != nil || string(got) != text {
		w.t.Fatalf("read %.40q, %v; want %.40q", got, err, text)
	}
}

func (w *world) wantEnd(all ...net.Conn) {
	w.t.Helper()
	for _, c := range all {
		if rest, err := io.ReadAll(c); len(rest) > 0 || errors.Is(err, os.ErrDeadlineExceeded) {
			w.t.Fatalf("read %.40q, %v; want the end", rest, err)
		}
	}
}

func TestPassesOnAndDrains(t *testing.T) {
	w := newWorld(t, func(g *Gateway) { g.cfg.Drain = patience })
	dead := listen(t)
	dead.Close()
	w.answer(nil, dead.Addr().String(), w.pod.Addr().String())
	client, pod := w.through("127.0.0.1")
	w.stop()
	w.pass(client, pod, "question")
	client.CloseWrite()
	w.wantEnd(pod)
	io.WriteString(pod, "answer")
	pod.Close()
	if rest, err := io.ReadAll(client); string(rest) != "answer" || err != nil {
		t.Errorf("after a half-close: %q, %v", rest, err)
	}
	if err := <-w.done; err != nil || w.Stats() != (Stats{Connections: 1}) {
		t.Errorf("%v, %+v", err, w.Stats())
	}
}

func TestRefuses(t *testing.T) {
	dead := listen(t)
	dead.Close()
	for name, tt := range map[string]struct {
		send      string
		addresses []string
		err       error
		want      Stats
	}{
		"plaintext":       {send: "G", want: Stats{BadHellos: 1}},
		"another name":    {send: hello("example.org"), want: Stats{BadHellos: 1}},
		"no export named": {send: hello(mesh.ServerName), want: Stats{BadHellos: 1}},
		"not exported":    {send: hello("1" + db), want: Stats{NotExported: 1}},
		"no pods":         {send: hello(db), want: Stats{TargetFailures: 1}},
		"no answer":       {send: hello(db), err: context.DeadlineExceeded, want: Stats{LookupFailures: 1}},
		"dead pod":        {send: hello(db), addresses: []string{dead.Addr().String()}, want: Stats{TargetFailures: 1}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, nil)
			w.answer(tt.err, tt.addresses...)
			if w.wantEnd(w.send("127.0.0.1", tt.send)); w.Stats() != tt.want {
				t.Errorf("%+v", w.Stats())
			}
		})
	}
}

func TestEndsAHelloThatStalls(t *testing.T) {
	w := newWorld(t, func(g *Gateway) { g.patience = 50 * time.Millisecond })
	w.wantEnd(w.send("127.0.0.1", hello(db)[:20]))
}

func TestKeepsAProgramsGreetingFromStrangers(t *testing.T) {
	w := newWorld(t, nil)
	client, pod := w.reach("127.0.0.1")
	io.WriteString(pod, "INFO")
	w.wantEnd(client, pod)
}

func TestWithdrawalCuts(t *testing.T) {
	w := newWorld(t, nil)
	client, pod := w.through("127.0.0.1")
	w.answer(context.DeadlineExceeded)
	w.pass(client, pod, "without an answer")
	w.answer(errors.New("not exported"))
	if w.wantEnd(client, pod); w.Stats() != (Stats{Connections: 1, Cut: 1}) {
		t.Errorf("%+v", w.Stats())
	}
}

func TestPauseCutsNothing(t *testing.T) {
	w := newWorld(t, nil)
	client, pod := w.through("127.0.0.1")
	w.answer(ErrPaused)
	for range lookupBurst + 2 { // these are no guesses
		w.wantEnd(w.send("127.0.0.1", hello(db)))
	}
	w.pass(client, pod, "still open")
	if w.Stats() != (Stats{Open: 1, Connections: 1, TargetFailures: lookupBurst + 2}) {
		t.Errorf("%+v", w.Stats())
	}
}

func TestOneAddressCannotLockOthersOut(t *testing.T) {
	w := newWorld(t, func(g *Gateway) { g.maxWaiting, g.cfg.MaxConnections = 2, 3 })
	const stranger, caller = "127.0.0.2", "127.0.0.3"
	w.through(stranger)
	w.through(stranger)
	newest, _ := w.through(stranger)
	w.wantEnd(w.send(stranger, hello(db)))
	idle := w.send(stranger, "")
	w.send(stranger, "")
	w.through(caller)
	if w.wantEnd(idle, newest); w.Stats() != (Stats{Open: 3, Connections: 4, Limited: 3}) {
		t.Errorf("%+v", w.Stats())
	}
}

func TestGuessesAreBounded(t *testing.T) {
	l, now := &newWorld(t, nil).lookups, time.Now()
	ask := func(name string, exported bool) bool {
		end, ok := l.begin(netip.MustParseAddr("192.0.2.1"), name, now)
		if ok {
			end(exported)
		}
		return ok
	}
	for i := range 2 * lookupBurst {
		if !ask(fmt.Sprint("export", i), true) {
			t.Fatal("exports count as guesses")
		}
	}
	for i := range 2 * lookupBurst {
		if ask(fmt.Sprint("guess", i), false) != (i < lookupBurst) {
			t.Fatalf("guess %d", i)
		}
	}
	if !ask("export0", true) {
		t.Error("guesses lock out an export that is in use")
	}
	if now = now.Add(lookupEvery); !ask("later", false) {
		t.Error("the allowance does not come back")
	}
}
