package agent

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/identity"
)

// errWithheld is how a member reports an outage of the API server to a guest: without the reason.
var errWithheld = fmt.Errorf("%w: the token cannot be verified at the moment", identity.ErrUnavailable)

// sidecarAtFirstOfTwo returns a sidecar that has its SVID, knows two members, and is connected to the first.
func sidecarAtFirstOfTwo(t *testing.T) (w *podWorld, a *running, first, other *member) {
	w = newPodWorld(t)
	first, other = w.members[0], w.memoryMember("b")
	w.token.Store("web")
	w.grant("web", webFor(time.Hour))
	a = run(t, w.cfg)
	current(t, a.Agent, w.caller)
	return w, a, first, other
}

func TestSidecarKeepsItsStreamWithoutTheAPIServer(t *testing.T) {
	fetchJWT := func(t *testing.T, w *podWorld, a *running) {
		_, err := a.FetchJWT(t.Context(), w.caller, []string{"db"}, spiffeid.ID{})
		if !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("FetchJWT = %v, want it to be unavailable", err)
		}
	}
	for name, request := range map[string]func(*testing.T, *podWorld, *running, *member){
		"a JWT-SVID": func(t *testing.T, w *podWorld, a *running, _ *member) { fetchJWT(t, w, a) },
		"a renewal":  func(_ *testing.T, w *podWorld, _ *running, _ *member) { w.pushHarmless() },
		"a request without an answer": func(t *testing.T, w *podWorld, a *running, m *member) {
			m.set(func() { m.hangJWT, m.dead = true, true })
			fetchJWT(t, w, a)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w, a, first, other := sidecarAtFirstOfTwo(t)
				s := watchUpdates(t, a.Agent, w.caller)
				s.next()

				failWeb(errWithheld, first, other)
				w.locked(func() { w.followErr, w.followed = errWithheld, nil })
				for range 10 {
					request(t, w, a, first)
				}
				w.locked(func() {
					if n := len(w.followed); n == 0 || n > 6 {
						t.Errorf("the sidecar tried %d times to open another stream, want a few", n)
					}
				})
				s.quiet()

				w.grant("web")
				w.pushChanged(false)
				time.Sleep(cache.ChangedGrace)
				s.end(identity.ErrUnavailable)
			})
		})
	}
}

func TestSidecarLeavesAMemberThatFailsAlone(t *testing.T) {
	for name, spoil := range map[string]func(*member){
		"it fails": func(m *member) { failWeb(errWithheld, m) },
		"it hangs": func(m *member) { m.set(func() { m.hangJWT, m.dead, m.hangSync = true, true, true }) },
		"it stops": func(m *member) { m.stop() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w, a, first, other := sidecarAtFirstOfTwo(t)
				spoil(first)
				_, err := a.FetchJWT(t.Context(), w.caller, []string{"db"}, spiffeid.ID{})
				if at, _ := a.link.Status(); err != nil || at != other.addr {
					t.Errorf("FetchJWT = %v at %s, want a token from %s", err, at, other.addr)
				}
			})
		})
	}
}

func TestSidecarLearnsOfABanAfterAFailedCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, a, first, other := sidecarAtFirstOfTwo(t)
		s := watchUpdates(t, a.Agent, w.caller)
		s.next()

		failWeb(errWithheld, first, other)
		w.locked(func() { w.followErr = identity.ErrDenied })
		w.pushHarmless()
		s.end(identity.ErrDenied)
	})
}
