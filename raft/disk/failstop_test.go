package disk

import (
	"errors"
	"path/filepath"
	"testing"

	hraft "github.com/hashicorp/raft"
)

// After a failed write the log refuses all writes. A failure on which raft would panic only ends the calling goroutine.
func TestFailStop(t *testing.T) {
	logs, err := OpenLog(filepath.Join(t.TempDir(), "log.db"), "m1")
	if err != nil {
		t.Fatal(err)
	}
	var failures []error
	s := NewFailStop(logs, func(err error) { failures = append(failures, err) })
	if err := errors.Join(s.SetUint64([]byte("CurrentTerm"), 3),
		s.StoreLog(&hraft.Log{Index: 1, Term: 3})); err != nil {
		t.Fatal(err)
	}
	if err := logs.Close(); err != nil {
		t.Fatal(err)
	}
	if err := s.StoreLog(&hraft.Log{Index: 2, Term: 3}); err == nil || errors.Is(err, errLogBroken) {
		t.Errorf("the first failure: %v", err)
	}
	for name, err := range map[string]error{
		"StoreLogs":   s.StoreLogs([]*hraft.Log{{Index: 3, Term: 3}}),
		"DeleteRange": s.DeleteRange(1, 1),
		"Set":         s.Set([]byte("k"), []byte("v")),
		"SetUint64":   s.SetUint64([]byte("k"), 1),
	} {
		if !errors.Is(err, errLogBroken) {
			t.Errorf("%s after a failure: %v", name, err)
		}
	}
	if len(failures) != 1 || !contains(failures[0], "Check its disk") || !contains(failures[0], "replace") {
		t.Errorf("failures: %v, want one that advises to check the disk and to replace the member", failures)
	}
	s.MarkRunning()
	for _, set := range []func() error{
		func() error { return s.Set([]byte("k"), []byte("v")) },
		func() error { return s.SetUint64([]byte("k"), 1) },
	} {
		returned := make(chan bool, 1)
		go func() {
			ended := false
			defer func() { returned <- ended }()
			_ = set()
			ended = true
		}()
		if <-returned {
			t.Error("raft would panic now")
		}
	}
}

func TestVoteIsStoredWholeOrNotAtAll(t *testing.T) {
	logs, err := OpenLog(filepath.Join(t.TempDir(), LogFile), "m1")
	check(t, err)
	defer func() { check(t, logs.Close()) }()
	s := NewFailStop(logs, func(err error) { t.Error(err) })
	expect := func(wantTerm uint64, wantCandidate string) {
		t.Helper()
		term, err1 := logs.GetUint64([]byte(keyVoteTerm))
		candidate, err2 := logs.Get([]byte(keyVoteFor))
		if check(t, err1, err2); term != wantTerm || string(candidate) != wantCandidate {
			t.Errorf("the file has a vote for %q in term %d", candidate, term)
		}
	}
	check(t, s.SetUint64([]byte(keyVoteTerm), 3), s.Set([]byte(keyVoteFor), []byte("m2")))
	expect(3, "m2")
	check(t, s.SetUint64([]byte(keyVoteTerm), 4), s.Probe())
	expect(3, "m2")
	check(t, s.Set([]byte(keyVoteFor), []byte("m3")))
	expect(4, "m3")
}
