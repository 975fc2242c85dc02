package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
)

// TestStalledHandshakes fills the port with connections that never speak; the oldest give way, and all end.
func TestStalledHandshakes(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxStrangers: 4, HandshakeTimeout: time.Hour}).start(t)
	var stalled []net.Conn
	for range 12 {
		c, err := net.Dial("tcp", w.port.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		c.Write([]byte{22, 3, 1}) // the beginning of a ClientHello
		stalled = append(stalled, c)
	}
	for _, c := range stalled[:8] {
		wantClosed(t, c)
	}
	if err := checkHealth(t, w.dial(t, nil)); err != nil {
		t.Fatalf("nobody else is served: %v", err)
	}
	// Agents do not count as strangers and are not thrown out by them.
	cert := w.certificate(t, "/countersign/agent/join/a1")
	conn := w.dial(t, cert)
	if err := checkHealth(t, conn); err != nil {
		t.Fatal(err)
	}
	for range 8 {
		c, err := net.Dial("tcp", w.port.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
	}
	if err := checkHealth(t, conn); err != nil {
		t.Fatalf("an agent's connection was closed: %v", err)
	}
}

func TestHandshakeTimeout(t *testing.T) {
	w := newWorldOn(t, ListenConfig{HandshakeTimeout: 10 * time.Millisecond})
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- w.port.Run(ctx) }()
	c, err := net.Dial("tcp", w.port.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	wantClosed(t, c)
	cancel()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}

// eagerConn sends a request together with the end of the TLS handshake, so that the server has unread data by then.
type eagerConn struct {
	net.Conn
	writes int
}

func (c *eagerConn) Write(b []byte) (int, error) {
	if c.writes++; c.writes != 2 {
		return c.Conn.Write(b)
	}
	_, err := c.Conn.Write(slices.Concat(b, make([]byte, 16<<10)))
	return len(b), err
}

// Windows discards the alert if a reset follows it.
func TestRejectedCertificateCausesNoReset(t *testing.T) {
	w := newWorldOn(t, ListenConfig{HandshakeTimeout: time.Hour})
	w.port.tls.VerifyConnection = func(tls.ConnectionState) error { return errors.New("rejected") }
	w.start(t)
	tcp, err := net.Dial("tcp", w.port.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer tcp.Close()
	tcp.SetDeadline(time.Now().Add(deadline))

	client := tls.Client(&eagerConn{Conn: tcp}, w.tlsClient(t, w.certificate(t, "/web"), ALPN))
	if _, err := client.Read(make([]byte, 1)); err == nil || !strings.Contains(err.Error(), "bad certificate") {
		t.Fatalf("the client reads %v, want the alert", err)
	}
	if _, err := io.Copy(io.Discard, tcp); err != nil {
		t.Fatalf("after the alert, the client reads %v, want an orderly end", err)
	}

	eventually(t, "the member gives up on a client that stays", func() bool {
		strangers, _ := w.port.Counts()
		return strangers == 0
	})
	if _, err := tcp.Write([]byte{0}); err != nil {
		t.Errorf("the connection was reset: %v", err)
	}
}

func TestOneAddressHasAShare(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxPerAddress: 3, HandshakeTimeout: time.Hour}).start(t)
	var open []net.Conn
	for range 3 {
		c, err := net.Dial("tcp", w.port.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		open = append(open, c)
	}
	over, err := net.Dial("tcp", w.port.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer over.Close()
	wantClosed(t, open[0])
	over.Close()
	eventually(t, "the share is free again", func() bool {
		w.port.mu.Lock()
		defer w.port.mu.Unlock()
		return w.port.silent.Len()+w.port.served.Len() == 2
	})
	if err := checkHealth(t, w.dial(t, nil)); err != nil {
		t.Fatal(err)
	}
}

// TestBehindABalancer fills an address's share, and then lets an agent connect from the same address.
func TestBehindABalancer(t *testing.T) {
	for name, c := range map[string]struct {
		shared    string
		silent    bool
		servedFor time.Duration
		want      codes.Code
		reported  bool
	}{
		"silent connections give way": {"192.0.2.0/24", true, time.Hour, codes.OK, true},
		"old guests give way":         {"192.0.2.0/24", false, time.Nanosecond, codes.OK, true},
		"new guests stay":             {"192.0.2.0/24", false, time.Hour, codes.Unavailable, true},
		"a shared address has room":   {"127.0.0.0/8", false, time.Hour, codes.OK, false},
	} {
		t.Run(name, func(t *testing.T) {
			policy := origins.New([]netip.Prefix{netip.MustParsePrefix(c.shared)}, slog.New(slog.DiscardHandler))
			w := newWorldOn(t, ListenConfig{
				MaxPerAddress: 1, HandshakeTimeout: time.Hour, ServedFor: c.servedFor, Origins: policy,
			}).start(t)
			if c.silent {
				idle, err := net.Dial("tcp", w.port.Addr().String())
				if err != nil {
					t.Fatal(err)
				}
				defer idle.Close()
			} else if err := checkHealth(t, w.dial(t, nil)); err != nil {
				t.Fatal(err)
			}
			wantCode(t, checkHealth(t, w.dial(t, w.certificate(t, "/countersign/agent/join/a1"))), c.want)
			if n := policy.Count(origins.Connections); (n > 0) != c.reported {
				t.Errorf("the limit was reported %d times", n)
			}
		})
	}
}

func TestOneAgentHasAShare(t *testing.T) {
	w := newWorldOn(t, ListenConfig{MaxPerAgent: 2})
	w.port.crowds = &lineLimit{lines: rate.NewLimiter(0, 1)}
	w.start(t)
	cert := w.certificate(t, "/countersign/agent/join/a1")
	other := w.certificate(t, "/countersign/agent/join/a2")
	for range 2 {
		if err := checkHealth(t, w.dial(t, cert)); err != nil {
			t.Fatal(err)
		}
	}
	for range 3 {
		wantCode(t, checkHealth(t, w.dial(t, cert)), codes.Unavailable)
	}
	if n := strings.Count(w.log.String(), "too many connections from one agent"); n != 1 {
		t.Errorf("%d lines say so, want what the limit allows", n)
	}
	if err := checkHealth(t, w.dial(t, other)); err != nil {
		t.Fatal(err)
	}
}

// TestNothingIsLeftInTheLimits: whoever is gone is not counted.
func TestNothingIsLeftInTheLimits(t *testing.T) {
	w := newWorld(t).start(t)
	cert := w.certificate(t, "/countersign/agent/join/a1")
	for _, c := range []*tls.Certificate{nil, cert, w.certificate(t, "/x")} {
		conn := w.dial(t, c)
		if err := checkHealth(t, conn); err != nil {
			t.Fatal(err)
		}
		conn.Close()
	}
	eventually(t, "no strangers are counted", func() bool {
		w.port.mu.Lock()
		defer w.port.mu.Unlock()
		return w.port.silent.Len()+w.port.served.Len() == 0 && len(w.port.perAddr) == 0 && len(w.port.perAgent) == 0
	})
}

func TestListenAdmin(t *testing.T) {
	dir := privateDir(t)
	path := filepath.Join(dir, "a.sock")
	l, err := ListenAdmin(path)
	if err != nil {
		t.Fatal(err)
	}
	st, err := os.Stat(path)
	if err != nil || st.Mode().Perm() != 0o600 {
		t.Fatalf("mode %v, error %v: want 0600", st.Mode(), err)
	}
	if _, err := ListenAdmin(path); !errors.Is(err, identity.ErrExists) ||
		!strings.Contains(err.Error(), "already running") {
		t.Fatalf("error %v: a socket in use must not be taken", err)
	}
	l.(*net.UnixListener).SetUnlinkOnClose(false)
	l.Close()
	l, err = ListenAdmin(path) // stale now
	if err != nil {
		t.Fatal(err)
	}
	l.Close()
	if _, err := ListenAdmin(filepath.Join(dir, strings.Repeat("x", 108))); !errors.Is(err, identity.ErrInvalid) ||
		!strings.Contains(err.Error(), "107") {
		t.Fatalf("error %v: want the limit named", err)
	}
	file := filepath.Join(dir, "file")
	if err := os.WriteFile(file, []byte("precious"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := ListenAdmin(file); !errors.Is(err, identity.ErrExists) {
		t.Fatalf("error %v: a file must not be replaced", err)
	}
	if b, _ := os.ReadFile(file); string(b) != "precious" {
		t.Fatal("the file is gone")
	}
	for mode, ok := range map[os.FileMode]bool{0o770: false, 0o707: false, 0o777 | os.ModeSticky: true, 0o755: true} {
		if err := os.Chmod(dir, mode); err != nil {
			t.Fatal(err)
		}
		l, err := ListenAdmin(path)
		if ok != (err == nil) ||
			!ok && (!errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), "chmod go-w")) {
			t.Errorf("in a folder of mode %v: %v", mode, err)
		}
		if err == nil {
			l.Close()
		}
	}
}

func TestOperators(t *testing.T) {
	for uid, want := range map[uint32]bool{0: true, 4_000_000_000: false} {
		if rootOrSelf(uid) != want {
			t.Errorf("uid %d: want %t", uid, want)
		}
	}
}

func TestStoppingMemberSpendsNoHandshakeOnAgents(t *testing.T) {
	w := newWorldOn(t, ListenConfig{})
	go w.port.Run(t.Context())
	handshake := func(alpn string) error {
		c, err := tls.Dial("tcp", w.port.Addr().String(),
			&tls.Config{InsecureSkipVerify: true, NextProtos: []string{alpn, ALPN}})
		if err == nil {
			c.Close()
		}
		return err
	}
	if err := handshake(ALPN); err != nil {
		t.Fatalf("an agent's handshake before the stop: %v", err)
	}

	w.port.Agents().Close()
	w.port.Guests().Close()
	if handshake(ALPN) == nil {
		t.Error("an agent got a handshake for a connection that nobody accepts")
	}
	if err := handshake(api.ALPNRaft); err != nil {
		t.Errorf("a member's handshake during the stop: %v", err)
	}
}
