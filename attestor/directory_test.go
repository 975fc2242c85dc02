package attestor

import (
	"context"
	"errors"
	"os"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/nameservice"
)

// TestNamesFromADirectory follows one number through an outage, and then through its reuse by another service.
func TestNamesFromADirectory(t *testing.T) {
	now := time.Now()
	a := newAttestor(t, Config{Now: func() time.Time { return now }})
	var answer string
	var lookups int
	var failure error
	a.directory.lookup = func(context.Context, nameservice.Database, uint32) (string, error) {
		lookups++
		return answer, failure
	}

	// The peers get numbers that no file of the machine has.
	newPeer := func() *Peer {
		p := startCaller(t, callerOptions{}).peer()
		p.uid, p.gid = 61999, 61999
		return p
	}
	var waiting *Peer
	expect := func(what string, p *Peer, want string) {
		t.Helper()
		w, err := a.Attest(t.Context(), p)
		if err != nil {
			t.Fatalf("%s: Attest = %v, want no error", what, err)
		}
		got := slices.DeleteFunc(w.Evidence.Selectors, func(s identity.Selector) bool {
			return s.Name() != "unix:user" && s.Name() != "unix:group"
		})
		wanted := []identity.Selector{identity.Selector("unix:group:" + want), identity.Selector("unix:user:" + want)}
		if isUnanswered := errors.Is(w.Unanswered, identity.ErrUnavailable); isUnanswered != (p == waiting) {
			t.Errorf("%s: Unanswered = %v, want one only if the process never got an answer", what, w.Unanswered)
		}
		if w.Partial != (want == identity.UnknownName) {
			t.Errorf("%s: Partial = %t, want it only with an unknown name", what, w.Partial)
		}
		if !slices.Equal(got, wanted) {
			t.Errorf("%s: names = %q, want %q", what, got, wanted)
		}
	}

	first, second := newPeer(), newPeer()
	answer = "pay"
	expect("a user of the directory", first, "pay")

	now = now.Add(2 * nameTTL)
	answer, failure = "", errors.New("the name service did not answer in time")
	expect("the same process while the directory hangs", first, "pay")
	waiting, lookups = second, 0
	expect("a new process while the directory hangs", second, identity.UnknownName)
	expect("its next call", second, identity.UnknownName)
	if lookups != 1 {
		t.Errorf("the process has waited for %d lookups, want 1", lookups)
	}

	now, waiting = now.Add(failureTTL), nil
	failure = nameservice.ErrNotFound
	expect("the same process while the directory is down", first, "pay")
	expect("a new process while the directory is down", second, identity.UnknownName)

	now = now.Add(2 * nameTTL)
	failure = errors.New("the name service did not answer in time")
	expect("a process that had no name, while the directory hangs", second, identity.UnknownName)

	a.directory.known.Purge()
	expect("an open connection, after other processes have filled the cache", first, "pay")

	answer, failure = "report", nil
	expect("another service with the same number", newPeer(), "report")
	now = now.Add(2 * nameTTL)
	expect("a process that had no name, after the outage", second, "report")
}

func TestHangingDirectoryStopsNoContainer(t *testing.T) {
	a := newAttestor(t, Config{})
	a.directory.lookup = func(context.Context, nameservice.Database, uint32) (string, error) {
		return "", errors.New("the name service did not answer in time")
	}

	for cgroup, want := range map[string]error{
		"/system.slice/docker-" + webID + ".scope": nil,
		"/system.slice/web.service":                identity.ErrUnavailable,
	} {
		p := &Peer{pid: os.Getpid(), uid: 10001, gid: 10001, pidfd: -1, dir: -1}
		var seen findings
		unanswered := a.directory.addNames(t.Context(), p, location{cgroups: []byte("0::" + cgroup + "\n")}, &seen)
		if !errors.Is(unanswered, want) || (seen.user == identity.UnknownName) != (want != nil) {
			t.Errorf("in %s: addNames = %v with the user %q, want %v, and an unknown name only with an error",
				cgroup, unanswered, seen.user, want)
		}
	}
}
