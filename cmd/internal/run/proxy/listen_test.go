package proxy

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity/selfreport"
)

// closedCaller returns a connection whose caller has sent and closed, and that caller's user, who is not root.
func closedCaller(t *testing.T) (net.Conn, uint32) {
	l := must(listen(address{host: "127.0.0.1"}, 0))
	defer l.Close()
	caller, accepted := must(net.Dial("tcp", l.Addr().String())), must(l.Accept())
	defer caller.Close()
	t.Cleanup(func() { accepted.Close() })

	uid := cmp.Or(os.Geteuid(), 1)
	err := control(must(caller.(*net.TCPConn).SyscallConn()), func(fd int) error {
		// The close waits behind data that nobody reads, so the socket stays however slow the test is.
		for data := make([]byte, 1<<20); ; {
			if _, err := unix.Write(fd, data); err != nil {
				return unix.Fchown(fd, uid, -1)
			}
		}
	})
	if err != nil {
		t.Skipf("cannot give a socket to another user: %v", err)
	}
	return accepted, uint32(uid)
}

// kernelRemembersUser reports whether /proc shows a user other than root for the caller of c.
func kernelRemembersUser(c net.Conn) bool {
	const from, to, user = 1, 2, 7
	port := func(a net.Addr) string { return fmt.Sprintf(":%04X", a.(*net.TCPAddr).Port) }

	for line := range strings.Lines(string(must(os.ReadFile("/proc/net/tcp")))) {
		f := strings.Fields(line)
		if strings.HasSuffix(f[from], port(c.RemoteAddr())) && strings.HasSuffix(f[to], port(c.LocalAddr())) {
			return f[user] != "0"
		}
	}
	return false
}

func TestCallerThatHasSentAndClosed(t *testing.T) {
	c, want := closedCaller(t)
	got, err := callerUID(c)

	if !kernelRemembersUser(c) {
		if err == nil && got != want {
			t.Errorf("the caller has uid %d, want an error on a kernel that has forgotten its user", got)
		}
		return
	}
	if err != nil || got != want {
		t.Errorf("the caller has uid %d (%v), want %d", got, err, want)
	}
}

func TestLostDataIsReportedBesideOtherRefusals(t *testing.T) {
	l := must(listen(address{host: "127.0.0.1"}, 0))
	defer l.Close()
	dial := func() *net.TCPConn { return must(net.Dial("tcp", l.Addr().String())).(*net.TCPConn) }

	defer dial().Close()
	gone := dial()
	must(gone.Write([]byte("lost")))
	if err := errors.Join(gone.SetLinger(0), gone.Close()); err != nil { // every kernel forgets a reset socket
		t.Fatal(err)
	}
	last := dial()
	defer last.Close()
	go func() {
		_, _ = last.Read(make([]byte, 1)) // it returns when the listener has refused all three
		l.Close()
	}()

	var refused refusals
	var log strings.Builder
	another := []uint32{uint32(os.Geteuid()) + 1}
	only := onlyUsers(l, another, &refused, slog.New(slog.NewTextHandler(&log, nil)), func(selfreport.Cause) {})
	if _, err := only.Accept(); err == nil {
		t.Fatal("the listener admitted a caller")
	}
	if other, unknown := refused.otherUser.Load(), refused.unknownUser.Load(); other != 2 || unknown != 1 {
		t.Errorf("%d other and %d unknown users are counted, want 2 and 1", other, unknown)
	}
	if !strings.Contains(log.String(), errCallerClosed.Error()) {
		t.Errorf("the log does not report the lost data: %s", log.String())
	}
}

// TestUserCheckRacesPortReuse asks for the user of a connection again and again, while its caller aborts and this
// process's user connects from the same port. Only root can make the first socket another user's. For anybody else,
// the test covers just the state after the race.
func TestUserCheckRacesPortReuse(t *testing.T) {
	l := must(listen(address{host: "127.0.0.1"}, 0))
	defer l.Close()
	self, stranger := uint32(os.Geteuid()), uint32(cmp.Or(os.Geteuid(), 1))
	asStranger := net.Dialer{
		LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)},
		Control: func(_, _ string, c syscall.RawConn) error {
			return control(c, func(fd int) error { return unix.Fchown(fd, int(stranger), -1) })
		},
	}
	abort := func(c net.Conn) {
		_ = c.(*net.TCPConn).SetLinger(0)
		c.Close()
	}

	reuses := 0
	for range 1000 {
		first, err := asStranger.Dial("tcp", l.Addr().String())
		if errors.Is(err, unix.EPERM) || errors.Is(err, unix.EINVAL) {
			t.Skipf("cannot give a socket to another user: %v", err)
		}
		must(must(first, err).Write([]byte("the stranger's request")))
		waiting := must(l.Accept())
		if uid, err := callerUID(waiting); err != nil || uid != stranger {
			t.Fatalf("the first caller has uid %d (%v), want %d", uid, err, stranger)
		}

		reused := make(chan net.Conn, 1)
		go func() {
			abort(first)
			samePort := net.Dialer{LocalAddr: first.LocalAddr()}
			second, _ := samePort.Dial("tcp", l.Addr().String()) // another process may have taken the port
			reused <- second
		}()
		for len(reused) == 0 {
			if uid, err := callerUID(waiting); err == nil && uid != stranger {
				t.Fatalf("during the reuse of its port, the connection of uid %d passed as that of %d", stranger, uid)
			}
		}
		if uid, err := callerUID(waiting); !errors.Is(err, errCallerClosed) {
			t.Fatalf("after the reuse of its port, the aborted connection has uid %d (%v), want a refusal", uid, err)
		}
		waiting.Close()

		if second := <-reused; second != nil {
			reuses++
			accepted := must(l.Accept())
			if uid, err := callerUID(accepted); err != nil || uid != self {
				t.Fatalf("the second caller has uid %d (%v), want %d", uid, err, self)
			}
			abort(second)
			accepted.Close()
		}
	}
	if reuses == 0 {
		t.Error("no port was used twice, so the test has shown nothing")
	}
}

func TestLackOfDescriptorsAdvisesAHigherLimit(t *testing.T) {
	l := must(listen(address{host: "127.0.0.1"}, 0))
	defer l.Close()
	caller, accepted := must(net.Dial("tcp", l.Addr().String())), must(l.Accept())
	defer caller.Close()
	defer accepted.Close()

	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	lowered := unix.Setrlimit(unix.RLIMIT_NOFILE, &unix.Rlimit{Max: limit.Max})
	atStart := tryUserLookup(l)
	_, atCall := callerUID(accepted)
	if err := errors.Join(lowered, unix.Setrlimit(unix.RLIMIT_NOFILE, &limit)); err != nil {
		t.Fatal(err)
	}

	for _, err := range []error{atStart, atCall} {
		if !errors.Is(err, errOutOfFiles) || strings.Contains(err.Error(), "--same-user") {
			t.Errorf("error = %v, want only the advice to raise the limit", err)
		}
	}
}
