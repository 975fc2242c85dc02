package agent

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
)

var errNoAPIServer = fmt.Errorf("%w: %w", identity.ErrUnavailable, errcode.ErrKubeUnreachable)

// failWeb makes members answer the token "web" with err, or as usual if that is nil.
func failWeb(err error, members ...*member) {
	for _, m := range members {
		m.set(func() { m.tokenErrs = map[string]error{"web": err} })
	}
}

func shownTo(m *member) (tokens int) {
	m.set(func() { tokens = m.judges })
	return tokens
}

// agentAtFirstOfTwo returns an agent that knows two members, and is connected to the first.
func agentAtFirstOfTwo(t *testing.T) (a *running, first, other *member) {
	c := newCluster(t)
	first = c.memoryMember("first")
	cfg := c.config()
	other = c.memoryMember("other")
	c.grant("web", web())
	return boot(t, cfg), first, other
}

func TestMemberWithoutItsAPIServer(t *testing.T) {
	throttled := fmt.Errorf("%w: %w", identity.ErrUnavailable, errcode.ErrKubeOverloaded)
	healthy, lag := func(*member) {}, func(m *member) { m.set(func() { m.lag = 1 }) }
	cutOff := func(m *member) { setHealth(failover.CurrentService, false, m) }
	late := fmt.Errorf("%w: %w", identity.ErrUnauthenticated, identity.ErrWrongTime)
	for name, row := range map[string]struct {
		first         error
		other         func(*member)
		served, moves bool
	}{
		"the other can issue":    {errNoAPIServer, healthy, true, true},
		"the other lags":         {errNoAPIServer, lag, false, false},
		"the other is cut off":   {errNoAPIServer, cutOff, false, false},
		"the other refuses":      {errNoAPIServer, func(m *member) { failWeb(identity.ErrDenied, m) }, false, true},
		"down for both":          {errNoAPIServer, func(m *member) { failWeb(errNoAPIServer, m) }, false, false},
		"a refusal":              {identity.ErrDenied, healthy, false, false},
		"an overload":            {identity.ErrExhausted, healthy, false, false},
		"a throttled review":     {throttled, healthy, false, false},
		"a clock, other lags":    {late, lag, false, false},
		"a clock, other cut off": {late, cutOff, false, false},
	} {
		for _, kind := range []string{"X.509", "JWT"} {
			t.Run(name+"/"+kind, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					a, first, other := agentAtFirstOfTwo(t)
					if kind == "JWT" {
						current(t, a.Agent, caller("web"))
					}
					first.c.grant("unrelated")
					first.c.push(first.c.state())
					synctest.Wait()
					failWeb(row.first, first)
					row.other(other)

					_, err := a.Current(t.Context(), caller("web"))
					if kind == "JWT" {
						_, err = a.FetchJWT(t.Context(), caller("web"), []string{"db"}, spiffeid.ID{})
					}
					synctest.Wait()
					if at := a.Status().Member; (err == nil) != row.served || (at != first.addr) != row.moves {
						t.Errorf("got %v at %q, want served: %t, moved: %t", err, at, row.served, row.moves)
					}
				})
			})
		}
	}
}

func TestPauseWhileTheAPIServerIsDownForAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, first, other := agentAtFirstOfTwo(t)
		current(t, a.Agent, caller("web"))
		fetchMany := func(wantServed bool) {
			var wg sync.WaitGroup
			for i := range 10 {
				wg.Go(func() {
					_, err := a.FetchJWT(t.Context(), caller("web"), []string{fmt.Sprint(i)}, spiffeid.ID{})
					if (err == nil) != wantServed {
						t.Errorf("got %v, want a JWT-SVID: %t", err, wantServed)
					}
				})
			}
			wg.Wait()
		}

		failWeb(errNoAPIServer, first, other)
		fetchMany(false)
		time.Sleep(5 * time.Second)
		fetchMany(false)
		if n := shownTo(other); n != 1 {
			t.Errorf("the other member was asked %d times, want once", n)
		}

		failWeb(nil, other)
		time.Sleep(10 * time.Second)
		fetchMany(true)
	})
}

func TestRestOfABatchDoesNotWaitForOtherMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, first, other := agentAtFirstOfTwo(t)
		c := first.c
		c.grant("db", web())
		watchUpdates(t, a.Agent, caller("web")).next()
		db := watchUpdates(t, a.Agent, caller("db"))
		db.next()
		failWeb(errNoAPIServer, first)
		other.set(func() { other.hangIssue = make(chan struct{}) })

		began := time.Now()
		c.pushHarmless()
		db.next()
		c.locked(func() {
			if size := c.batches[len(c.batches)-1]; size != 2 || time.Since(began) != 0 {
				t.Errorf("a batch of %d was served after %v, want 2 and no delay", size, time.Since(began))
			}
		})
	})
}

func TestLaterBatchesDoNotWaitForOtherMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, first, other := agentAtFirstOfTwo(t)
		other.set(func() { other.hangIssue = make(chan struct{}) })
		var wg sync.WaitGroup
		defer wg.Wait()
		for i := range issueWorkers {
			token := fmt.Sprint("pod", i)
			first.set(func() { first.tokenErrs = map[string]error{token: errNoAPIServer} })
			wg.Go(func() { _, _ = a.Current(t.Context(), caller(token)) })
			synctest.Wait()
		}

		began := time.Now()
		current(t, a.Agent, caller("web"))
		if took := time.Since(began); took != 0 {
			t.Errorf("a pod that needs no API server was served after %v, want no delay", took)
		}
	})
}

// behindBalancer lets an agent reach only a load balancer, which leads to each member in turn.
func behindBalancer(c *cluster, cfg *Config) {
	dial := cfg.Dial
	var connections atomic.Int32
	cfg.Servers = []string{"balancer:1"}
	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		if addr != "balancer:1" {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		return dial(ctx, c.members[int(connections.Add(1))%len(c.members)].addr)
	}
}

func TestMemberWithoutItsAPIServerBehindABalancer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, cfg := certificateMachine(t)
		behindBalancer(c, &cfg)
		c.grant("web", web())
		a := boot(t, cfg)
		for _, m := range c.members {
			if len(m.streams) > 0 {
				failWeb(errNoAPIServer, m)
			}
		}

		must(a.FetchJWT(t.Context(), caller("web"), []string{"db"}, spiffeid.ID{}))
		if n := shownTo(c.members[0]) + shownTo(c.members[1]); n != 1 {
			t.Errorf("%d requests failed, want the agent to move after the first", n)
		}
	})
}
