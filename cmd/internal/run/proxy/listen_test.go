package proxy

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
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
	if _, err := onlyUsers(l, another, &refused, slog.New(slog.NewTextHandler(&log, nil))).Accept(); err == nil {
		t.Fatal("the listener admitted a caller")
	}
	if other, unknown := refused.otherUser.Load(), refused.unknownUser.Load(); other != 2 || unknown != 1 {
		t.Errorf("%d other and %d unknown users are counted, want 2 and 1", other, unknown)
	}
	if !strings.Contains(log.String(), errCallerClosed.Error()) {
		t.Errorf("the log does not report the lost data: %s", log.String())
	}
}
