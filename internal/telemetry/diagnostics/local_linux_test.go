package diagnostics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
)

func TestLocalCapture(t *testing.T) {
	stop := ServeLocal(newSource(), slog.New(slog.DiscardHandler))
	var a Archive
	err := AskLocal(t.Context(), os.Getpid(), MinDuration, a.Add)
	if missing := a.Index("").Missing; err != nil || len(missing) > 0 {
		t.Errorf("%v, with the gaps %v", err, missing)
	}
	if err := AskLocal(t.Context(), os.Getpid(), MaxDuration+1, nil); err == nil ||
		!strings.Contains(err.Error(), "must be from 1s to 10m") {
		t.Errorf("too long a capture: %v", err)
	}
	// The process stops during a capture, and does not wait for its end.
	err = AskLocal(t.Context(), os.Getpid(), MaxDuration, func(p Part) error {
		if p.Name != processFile {
			return nil
		}
		if err := AskLocal(t.Context(), os.Getpid(), MinDuration, nil); !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("a second capture: %v", err)
		}
		stop()
		return nil
	})
	if !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("when the process stops: %v", err)
	}
	if err := AskLocal(t.Context(), os.Getpid(), MinDuration, nil); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("after it has stopped: %v", err)
	}
}

func listen(t *testing.T) net.Listener {
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l
}

func TestHangingUpEndsCapture(t *testing.T) {
	l := listen(t)
	client, err := dial(t.Context(), []process{{pid: os.Getpid(), socket: l.Addr().String()}})
	if err != nil {
		t.Fatal(err)
	}
	conn, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	go ask(t.Context(), client, MaxDuration, func(p Part) error {
		if p.Name == metricsBeforeFile { // the last before the CPU profile
			return errors.New("enough")
		}
		return nil
	})
	c := newCollector(newSource())
	if c.answer(t.Context(), conn, "test"); c.begin(MinDuration) != nil {
		t.Error("the capture goes on")
	}
}

func TestRefusedCallerGetsNothing(t *testing.T) {
	l := listen(t)
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		newCollector(newSource()).serve(ctx, l, func(unix.Ucred) error { return errors.New("not you") })
	}()
	defer func() { stop(); l.Close(); <-done }()
	conn, err := dial(ctx, []process{{pid: os.Getpid(), socket: l.Addr().String()}})
	if err != nil {
		t.Fatal(err)
	}
	var a Archive
	if err := ask(ctx, conn, MinDuration, a.Add); !errors.Is(err, identity.ErrDenied) || !a.Empty() {
		t.Errorf("got %v and %d parts", err, len(a.parts))
	}
}

func TestSocketInAnothersNameIsRefused(t *testing.T) {
	_, err := dial(t.Context(), []process{{pid: os.Getpid() + 1, socket: listen(t).Addr().String()}})
	if err == nil || !strings.Contains(err.Error(), "belongs to a different process") {
		t.Errorf("got %v", err)
	}
}

func TestAdmit(t *testing.T) {
	const self, beside, below, unseen = 7, 20, 21, 22
	readFile := func(path string) ([]byte, error) {
		all := map[string]string{"self": "10", fmt.Sprint(beside): "20", fmt.Sprint(below): "21\t1"}
		pids, ok := all[filepath.Base(filepath.Dir(path))]
		if !ok {
			return nil, os.ErrNotExist
		}
		return []byte("Name:\tNSpid: 1\nNSpid:\t" + pids + "\nNSpgid:\t1\n"), nil
	}
	for name, c := range map[string]struct {
		caller unix.Ucred
		ok     bool
	}{
		"root":                          {unix.Ucred{Uid: 0, Pid: beside}, true},
		"the same user":                 {unix.Ucred{Uid: self, Pid: beside}, true},
		"another user":                  {unix.Ucred{Uid: 8, Pid: beside}, false},
		"root of a pod on the node":     {unix.Ucred{Uid: 0, Pid: below}, false},
		"the same user in such a pod":   {unix.Ucred{Uid: self, Pid: below}, false},
		"root of the pod's application": {unix.Ucred{Uid: 0, Pid: 0}, false},
		"root that /proc hides":         {unix.Ucred{Uid: 0, Pid: unseen}, false},
	} {
		if err := admit(c.caller, self, readFile); (err == nil) != c.ok {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestChooseProcess(t *testing.T) {
	table := "Num RefCount Protocol Flags Type St Inode Path\n0: 2 0 0 1 3 5\n"
	for _, name := range []string{"1/9/proxy/B", "1/4/agent/A", "1/4/agent/A", "2/5/proxy/C", "1/x", "1/0/a/D"} {
		table += "0000000000000000: 00000002 00000000 00010000 0001 01 7 " + socketPrefix + name + "\n"
	}
	all := listProcesses(table, socketPrefix+"1/")
	if _, err := choose(all, 0); !errors.Is(err, identity.ErrInvalid) ||
		!strings.HasSuffix(err.Error(), "--pid: 4 (agent), 9 (proxy)") {
		t.Errorf("of several: %v", err)
	}
	if got, err := choose(all, 9); err != nil || len(got) != 1 || got[0].socket != socketPrefix+"1/9/proxy/B" {
		t.Errorf("by PID: %v, %v", got, err)
	}
	if got, err := choose(all[:1], 0); err != nil || len(got) != 1 {
		t.Errorf("the only one: %v, %v", got, err)
	}
	if _, err := choose(all, 5); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("one of another container: %v", err)
	}
	if _, err := choose(nil, 0); !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("of none: %v", err)
	}
}
