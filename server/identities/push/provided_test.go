package push

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

func TestProvidersLeaveRoomForPods(t *testing.T) {
	h, n := hubWithoutState(nil, time.Now), 0
	open := func(provider string) (*Session, error) {
		n++
		s := newSession(fmt.Sprint("pod:", n), "test")
		s.proven, s.provider = []identity.Selector{}, provider
		return h.addSession(s)
	}
	want := func(provider string, want error) *Session {
		t.Helper()
		s, err := open(provider)
		if !errors.Is(err, want) {
			t.Fatalf("session %d, of %q: %v", n, provider, err)
		}
		return s
	}
	var last *Session
	for _, provider := range []string{"a", "b"} {
		for range maxProviderSessions {
			last = want(provider, nil)
		}
		want(provider, errTooManyProvided)
	}
	want("c", errTooManyProvided)
	want("", nil)
	h.RemoveSession(last)
	want("c", nil)
}
