package attestor

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"testing"

	"countersign.io/countersign/identity"
)

func TestPeerFromPID(t *testing.T) {
	child := exec.CommandContext(t.Context(), "sleep", "600")
	if err := child.Start(); err != nil {
		t.Fatal(err)
	}
	p, err := PeerFromPID(child.Process.Pid)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	if err := p.SameUser(); err != nil || p.uid != uint32(os.Geteuid()) || !p.SharesPIDs() {
		t.Errorf("user %d, same PIDs %v: %v", p.uid, p.SharesPIDs(), err)
	}
	p.uid++
	if err := p.SameUser(); !errors.Is(err, ErrPeerChanged) {
		t.Errorf("after a change of the user: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	go cancel()
	if err := p.Wait(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("waiting for a live process: %v", err)
	}
	go child.Process.Kill()
	if err := p.Wait(t.Context()); !errors.Is(err, ErrPeerChanged) {
		t.Errorf("waiting for its exit: %v", err)
	}
	for range 2 { // before and after it is reaped
		if _, err := PeerFromPID(p.PID()); !errors.Is(err, ErrPeerChanged) {
			t.Errorf("pinning a process that has exited: %v", err)
		}
		_ = child.Wait()
	}
}

func FuzzSoleID(f *testing.F) {
	for status, want := range map[string]error{
		"Name:\ta\nUid:\t7\t7\t7\t7\n": nil, "Uid:\t7\t0\t0\t0\n": identity.ErrDenied,
		"Name:\tUid: 0 0 0 0\n": identity.ErrUnavailable, "Uid:\t-1\t-1\t0\t0\n": identity.ErrUnavailable,
	} {
		if _, err := soleID([]byte(status), "Uid:"); !errors.Is(err, want) {
			f.Errorf("%q: got %v, want %v", status, err, want)
		}
		f.Add([]byte(status))
	}
	f.Fuzz(func(t *testing.T, status []byte) {
		if id, err := soleID(status, "Uid:"); err != nil && id != 0 {
			t.Errorf("%d beside %v", id, err)
		}
	})
}
