package agent

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// jwtCallers asks for JWT-SVIDs, each for a new audience, while the member holds its responses back.
type jwtCallers struct {
	t       *testing.T
	a       *running
	m       *member
	release func()
	asked   int
	wg      sync.WaitGroup
}

// newJWTCallers returns an agent at which the workload "web" has all of its workers waiting for the member.
func newJWTCallers(t *testing.T) *jwtCallers {
	c := newCluster(t)
	x := &jwtCallers{t: t, m: c.memoryMember("a")}
	c.grant("web", web())
	c.grant("db", web())
	x.a = run(t, c.config())
	current(t, x.a.Agent, caller("web"))
	current(t, x.a.Agent, caller("db"))

	x.release = x.m.holdResponses()
	for range jwtWorkers {
		x.ask(caller("web"), spiffeid.ID{}, nil)
	}
	return x
}

func (x *jwtCallers) ask(who attestor.Func, id spiffeid.ID, want error) {
	x.asked++
	audience := []string{fmt.Sprint("audience", x.asked)}
	x.wg.Go(func() {
		got, err := x.a.FetchJWT(x.t.Context(), who, audience, id)
		if err == nil {
			_, err = jwtsvid.ParseInsecure(got[0].Token, audience)
		}
		if !errors.Is(err, want) {
			x.t.Errorf("%s: got the error %v, want %v", audience, err, want)
		}
	})
	synctest.Wait()
}

func (x *jwtCallers) wantCalls(want int) {
	x.t.Helper()
	var got int
	x.m.c.locked(func() { got = x.m.c.jwts })
	if got != want {
		x.t.Errorf("the member has got %d calls, want %d", got, want)
	}
}

func TestJWTRequestsShareACall(t *testing.T) {
	const waiting = 10
	for name, row := range map[string]struct {
		change func(*member)
		want   error
		calls  int
	}{
		"all are answered":           {func(*member) {}, nil, 1},
		"only the first is answered": {func(m *member) { m.set(func() { m.jwtRoom = 1 }) }, nil, waiting},
		"only four are answered":     {func(m *member) { m.set(func() { m.jwtRoom = 4 }) }, nil, 3},
		"the workload is denied":     {func(m *member) { failWeb(identity.ErrDenied, m) }, identity.ErrDenied, 1},
		"the agent is over its limit": {
			func(m *member) { failWeb(identity.ErrExhausted, m) }, identity.ErrUnavailable, 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				x := newJWTCallers(t)
				row.change(x.m)
				for range waiting {
					x.ask(caller("web"), spiffeid.ID{}, row.want)
				}
				x.wantCalls(jwtWorkers)

				x.release()
				x.wg.Wait()
				x.wantCalls(jwtWorkers + row.calls)
			})
		})
	}
}

// A member of 0.11.0 answers only the first request of each call.
func TestJWTRequestsThatWereLeftOutAreRepeatedTogether(t *testing.T) {
	const waiting = 10
	synctest.Test(t, func(t *testing.T) {
		x := newJWTCallers(t)
		x.m.set(func() { x.m.jwtRoom = 1 })
		for range waiting {
			x.ask(caller("web"), spiffeid.ID{}, nil)
		}
		nextRoundTrip := func() {
			release := x.release
			x.release = x.m.holdResponses()
			release()
			synctest.Wait()
		}

		nextRoundTrip()
		x.wantCalls(jwtWorkers + 1)
		nextRoundTrip()
		x.wantCalls(jwtWorkers + waiting)

		x.release()
		x.wg.Wait()
	})
}

func TestJWTRequestsOfOthersNeitherWaitNorFail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x := newJWTCallers(t)
		x.ask(caller("web"), spiffeid.ID{}, nil)
		x.ask(caller("db"), spiffeid.ID{}, nil)
		x.ask(caller("web"), spiffeid.RequireFromString("spiffe://example.org/other"), identity.ErrDenied)
		x.wantCalls(jwtWorkers + 2)

		_, err := x.a.FetchJWT(t.Context(), caller("web"), []string{"\xff"}, spiffeid.ID{})
		if !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("an audience that is not UTF-8: got the error %v, want %v", err, identity.ErrInvalid)
		}
		x.release()
		x.wg.Wait()
	})
}

func TestCallerThatLeavesFailsNoOtherJWTRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x := newJWTCallers(t)
		ctx, leave := context.WithCancel(t.Context())
		x.wg.Go(func() {
			_, err := x.a.FetchJWT(ctx, caller("web"), []string{"first"}, spiffeid.ID{})
			if !errors.Is(err, context.Canceled) {
				t.Errorf("the caller that left: got the error %v, want %v", err, context.Canceled)
			}
		})
		synctest.Wait()
		x.ask(caller("web"), spiffeid.ID{}, nil)

		// The caller leaves while the member has the batch that begins with its request.
		releaseWorkers := x.release
		releaseBatch := x.m.holdResponses()
		releaseWorkers()
		synctest.Wait()
		x.wantCalls(jwtWorkers + 1)
		leave()
		synctest.Wait()

		releaseBatch()
		x.wg.Wait()
		x.wantCalls(jwtWorkers + 1)
	})
}

func TestWaitingJWTRequestsEndWithTheAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		x := &jwtCallers{t: t, m: c.memoryMember("a")}
		c.grant("web", web())
		x.a = run(t, c.config())
		current(t, x.a.Agent, caller("web"))
		defer x.m.holdResponses()()

		for range jwtWorkers {
			x.ask(caller("web"), spiffeid.ID{}, identity.ErrUnavailable)
		}
		x.ask(caller("web"), spiffeid.ID{}, errStopping)
		x.a.halt()
		x.wg.Wait()
	})
}
