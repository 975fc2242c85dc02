package client

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/cmd/internal/admin/client/clienttest"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/resolve"
)

// TestLasting checks that a long-running process always uses a valid SVID and an available member, and loses no call
// when it switches.
func TestLasting(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	one, two := clienttest.StartMember(t, d, "one", "127.0.0.1:0"), clienttest.StartMember(t, d, "two", "127.0.0.1:0")
	dir := t.TempDir()
	renew := func() string { // as an agent's volume is renewed
		t.Helper()
		c := d.SVID(t, "/edge/controller")
		from := d.Write(t, c, d.Root)
		for _, name := range []string{"svid.pem", "key.pem", "bundle.pem"} {
			if err := os.Rename(filepath.Join(from, name), filepath.Join(dir, name)); err != nil {
				t.Fatal(err)
			}
		}
		s, err := fromFiles(filepath.Join(dir, "svid.pem"), filepath.Join(dir, "key.pem"),
			filepath.Join(dir, "bundle.pem"))
		if err != nil {
			t.Fatal(err)
		}
		return s.SVID.Certificates[0].SerialNumber.Text(16)
	}
	first := renew()
	patient := &resolve.Dialer{HeadStart: adminconn.DialTime} // a slow machine must not let the second member win
	members := []string{one.Address, two.Address}
	l := NewRenewingConn(Target{Members: members, SVID: dir, dialer: patient},
		20*time.Second, slog.New(slog.DiscardHandler))
	defer l.Close()
	var mu sync.Mutex
	now := time.Now()
	var conn *grpc.ClientConn // the latest
	connect := l.Connect
	l.Connect = func(ctx context.Context, members []string) (adminconn.Link, error) {
		link, err := connect(ctx, members)
		conn = link.Conn
		return link, err
	}
	l.Now = func() time.Time { mu.Lock(); defer mu.Unlock(); return now }
	later := func(by time.Duration) { mu.Lock(); defer mu.Unlock(); now = now.Add(by) }
	ask := func() (string, error) {
		st, err := adminv1.NewAdminClient(l).Status(t.Context(), &adminv1.Empty{})
		return st.GetTrustDomain(), err
	}
	answers := func(what, want string) {
		t.Helper()
		if got, err := ask(); err != nil || got != want {
			t.Errorf("%s: %q, %v; want %q", what, got, err, want)
		}
	}
	fails := func(what string, want error) {
		t.Helper()
		if got, err := ask(); !errors.Is(api.FromStatus(err), want) {
			t.Errorf("%s: %q, %v; want %v", what, got, err, want)
		}
	}
	answers("at first", "one "+first)
	second := renew()
	answers("with a new SVID at hand", "one "+first)

	// Half of the SVID's lifetime has passed. A call in flight finishes on the old connection.
	calls, hold := make(chan struct{}), make(chan struct{})
	one.Set(nil, calls, hold)
	slow := make(chan string)
	go func() {
		got, err := ask()
		slow <- fmt.Sprint(got, " ", err)
	}()
	<-calls
	one.Set(nil, nil, nil)
	later(31 * time.Minute)
	answers("after half of the first one's life", "one "+second)
	close(hold)
	if got := <-slow; got != "one "+first+" <nil>" {
		t.Errorf("what was under way ended with %s", got)
	}
	if got := <-one.Gone; got != first {
		t.Errorf("the connection of %s was closed, want that of %s", got, first)
	}

	// Without a new SVID, the old one is used until it expires.
	if err := os.Rename(filepath.Join(dir, "svid.pem"), filepath.Join(dir, "away")); err != nil {
		t.Fatal(err)
	}
	later(20 * time.Minute)
	answers("without a new SVID", "one "+second)
	later(24 * time.Hour)
	fails("after its end", identity.ErrUnavailable)
	mu.Lock()
	now = time.Now()
	mu.Unlock()
	if err := l.Close(); err != nil { // its clock goes back
		t.Error(err)
	}
	third := renew()
	answers("with one again", "one "+third)

	// The next member takes over from one that is down, unavailable or silent.
	one.Server.Stop()
	// a call would fail until the client notices the disconnect
	conn.WaitForStateChange(t.Context(), connectivity.Ready)
	answers("after the end of a member", "two "+third)
	one = clienttest.StartMember(t, d, "one", "127.0.0.1:0")
	members[0] = one.Address
	two.Set(fmt.Errorf("%w: no leader", identity.ErrUnavailable), nil, nil)
	fails("a member without a leader", identity.ErrUnavailable)
	answers("after that", "one "+third)
	two.Set(nil, nil, nil)
	for _, m := range []*clienttest.Member{one, two} { // each reports the deadline before the caller's context expires
		m.Set(status.Error(codes.DeadlineExceeded, "late"), nil, nil)
		if _, err := ask(); status.Code(err) != codes.DeadlineExceeded && !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a member that is late: %v", err)
		}
		m.Set(nil, nil, nil)
		answers("after a member that is late", map[*clienttest.Member]string{one: "two ", two: "one "}[m]+third)
	}
	for _, m := range []*clienttest.Member{one, two} { // a member whose clock is wrong refuses a good SVID
		m.Set(fmt.Errorf("%w: not valid yet", identity.ErrUnauthenticated), nil, nil)
		fails("a member that refuses the SVID", identity.ErrUnauthenticated)
		answers("after that refusal", map[*clienttest.Member]string{one: "two ", two: "one "}[m]+third)
		m.Set(nil, nil, nil)
	}
	silent := make(chan struct{}, 1)
	one.Set(nil, silent, nil)
	l.Timeout = time.Second
	if _, err := ask(); err == nil {
		t.Error("a silent member answered")
	}
	l.Timeout = 20 * time.Second
	answers("after a silent member", "two "+third)

	// A denied caller may be an admin with its next SVID, so it reconnects to the same member, but not after every
	// denial.
	before := two.Connections()
	two.Set(fmt.Errorf("%w: no admin", identity.ErrDenied), nil, nil)
	fourth := renew()
	fails("no admin", identity.ErrDenied)
	fails("still no admin", identity.ErrDenied)
	if n := two.Connections(); n != before {
		t.Errorf("%d connections more for calls that were denied", n-before)
	}
	later(10 * time.Second)
	fails("no admin for long", identity.ErrDenied)
	two.Set(nil, nil, nil)
	answers("an admin by now", "two "+fourth)

	l.Timeout = 0
	answers("with all the time", "two "+fourth)
}

// TestLastingBegins checks that concurrent first calls share one connection.
func TestLastingBegins(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	m := clienttest.StartMember(t, d, "one", "127.0.0.1:0")
	l := NewRenewingConn(Target{Members: []string{m.Address}, SVID: d.Write(t, d.SVID(t, "/edge/controller"), d.Root)},
		time.Minute, slog.New(slog.DiscardHandler))
	defer l.Close()
	var all sync.WaitGroup
	for range 20 {
		all.Go(func() {
			if _, err := adminv1.NewAdminClient(l).Status(t.Context(), &adminv1.Empty{}); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if n := m.Connections(); n != 1 {
		t.Errorf("%d connections", n)
	}
}

// TestLastingCloses checks that Close closes a connection once, even while gRPC is taking it over.
func TestLastingCloses(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	m := clienttest.StartMember(t, d, "one", "127.0.0.1:0")
	a := Target{SVID: d.Write(t, d.SVID(t, "/edge/controller"), d.Root)}
	for range 20 {
		l, err := a.reach(t.Context(), []string{m.Address})
		if err != nil {
			t.Fatal(err)
		}
		l.Conn.Connect()
		if err := l.Close(); err != nil {
			t.Error(err)
		}
		<-m.Gone
	}
}

// TestLastingErrors checks that a repeated error has the same text, and that each request ID is logged. An unreadable
// SVID is invalid input at startup, and a temporary fault later.
func TestLastingErrors(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	m := clienttest.StartMember(t, d, "one", "127.0.0.1:0")
	dir := d.Write(t, d.SVID(t, "/edge/controller"), d.Root)
	cert := filepath.Join(dir, "svid.pem")
	var log bytes.Buffer
	l := NewRenewingConn(Target{Members: []string{m.Address}, SVID: dir},
		time.Minute, slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug})))
	defer l.Close()
	ask := func() error {
		_, err := adminv1.NewAdminClient(l).Status(t.Context(), &adminv1.Empty{})
		return err
	}
	good, err := os.ReadFile(cert)
	if err != nil {
		t.Fatal(err)
	}
	part := func() {
		t.Helper()
		if err := os.WriteFile(cert, good[:100], 0o600); err != nil {
			t.Fatal(err)
		}
	}
	part()
	if err := ask(); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a part of a certificate at the start: %v", err)
	}
	if err := os.WriteFile(cert, good, 0o600); err != nil {
		t.Fatal(err)
	}
	m.Set(fmt.Errorf("%w: not now", identity.ErrPrecondition), nil, nil)
	one, two := ask(), ask()
	if !errors.Is(one, identity.ErrPrecondition) || one.Error() != two.Error() ||
		strings.Contains(one.Error(), "request") {
		t.Errorf("one error, and the same again: %v; %v", one, two)
	}
	for _, id := range []string{"request_id=request-1", "request_id=request-2"} {
		if !strings.Contains(log.String(), id) {
			t.Errorf("%s is not in the log:\n%s", id, &log)
		}
	}
	part()
	l.Close()
	if err := ask(); !errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrInvalid) {
		t.Errorf("a part of a certificate later: %v", err)
	}
}

// TestReadPair checks that a pair is reread if it was replaced between the two reads, and refused if it never matches.
func TestReadPair(t *testing.T) {
	d := clienttest.NewDomain(t, "example.org")
	old, next := d.Write(t, d.SVID(t, "/a"), d.Root), d.Write(t, d.SVID(t, "/b"), d.Root)
	reading := func(dirs ...[2]string) func() (cert, key []byte, err error) {
		return func() (cert, key []byte, err error) {
			if len(dirs) == 0 {
				return nil, nil, errors.New("nothing more to read")
			}
			from := dirs[0]
			dirs = dirs[1:]
			if cert, err = os.ReadFile(filepath.Join(from[0], "svid.pem")); err == nil {
				key, err = os.ReadFile(filepath.Join(from[1], "key.pem"))
			}
			return cert, key, err
		}
	}
	svid, err := readPair("--svid", reading([2]string{old, next}, [2]string{next, next}))
	if err != nil || svid.ID.Path() != "/b" {
		t.Errorf("replaced while it was read: %v, %v", svid, err)
	}
	for what, read := range map[string]func() (cert, key []byte, err error){
		"never fits":     reading([2]string{old, next}, [2]string{old, next}, [2]string{next, next}),
		"standard input": reading([2]string{old, next}),
	} {
		if svid, err := readPair("--svid", read); !errors.Is(err, identity.ErrInvalid) ||
			!strings.Contains(err.Error(), "--svid") {
			t.Errorf("%s: %v, %v", what, svid, err)
		}
	}
}
