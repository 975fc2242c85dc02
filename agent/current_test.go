package agent

import (
	"context"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
)

func setHealth(service string, serving bool, members ...*member) {
	status := healthv1.HealthCheckResponse_NOT_SERVING
	if serving {
		status = healthv1.HealthCheckResponse_SERVING
	}
	for _, m := range members {
		m.health.SetServingStatus(service, status)
		if service == failover.CurrentService {
			m.sendCurrent(serving)
		}
	}
}

func (m *member) sendCurrent(current bool) {
	m.set(func() {
		m.current = current
		for stream := range m.streams {
			stream <- &nodev1.SyncResponse{Current: &current}
		}
	})
}

func TestConnectedMembersHealthIsNotWatched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		run(t, c.config())
		synctest.Wait()

		if got := m.watches.Load(); got != 0 {
			t.Errorf("got %d health watches, want none, because the stream has the status", got)
		}
	})
}

func TestMemberThatIsTooOldIsNotUsed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		a := run(t, c.config())
		synctest.Wait()

		m.set(func() { m.tooOld = true })
		c.locked(func() { c.endErr = identity.ErrUnavailable })
		c.push(nil)
		time.Sleep(time.Minute)
		if s := a.Status(); s.Member != "" || !strings.Contains(s.Problem, "too old for this agent") {
			t.Errorf("the agent is at %q with the problem %q, want no member, and the reason", s.Member, s.Problem)
		}

		m.set(func() { m.tooOld = false })
		time.Sleep(time.Minute)
		if err := a.Ready(); err != nil {
			t.Errorf("after the member's upgrade: %v", err)
		}
	})
}

func TestLeavingAMemberThatWasCutOffBeforeTheAgentConnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.agents = 1
		cutOff, other := c.memoryMember("a"), c.memoryMember("b")
		setHealth(failover.CurrentService, false, cutOff, other)
		a := run(t, c.config())
		synctest.Wait()
		if a.Status().Member == other.addr {
			cutOff, other = other, cutOff
		}

		setHealth(failover.CurrentService, true, other)
		for range 20 { // a busy stream repeats the status, which must not put off the search
			cutOff.sendCurrent(false)
			time.Sleep(100 * time.Millisecond)
		}
		if got := a.Status().Member; got != other.addr {
			t.Errorf("the agent is at %q, want %q", got, other.addr)
		}
	})
}

func TestLeavingAMemberThatIsOutOfDate(t *testing.T) {
	lose := func(members ...*member) { setHealth(failover.CurrentService, false, members...) }
	regain := func(members ...*member) { setHealth(failover.CurrentService, true, members...) }
	election := func(lasts time.Duration) func(own, b, c *member) {
		return func(own, b, c *member) {
			lose(own, b, c)
			time.Sleep(lasts)
			regain(b, c)
			time.Sleep(200 * time.Millisecond)
			regain(own)
		}
	}
	for name, row := range map[string]struct {
		fault    func(own, b, c *member)
		movesToC bool
		maxDials int32
	}{
		"cut off":                  {func(own, b, _ *member) { lose(own, b) }, true, 2},
		"cut off, another is dead": {func(own, b, _ *member) { b.stop(); lose(own) }, true, 10},
		"short election":           {election(500 * time.Millisecond), false, 0},
		"long election":            {election(4 * time.Second), false, 2},
		"no quorum":                {func(own, b, c *member) { lose(own, b, c); time.Sleep(time.Minute) }, false, 2},
		"its disk pauses":          {func(own, _, _ *member) { setHealth("", false, own); lose(own) }, false, 0},
		"quorum returns elsewhere": {func(own, b, c *member) {
			lose(own, b, c)
			time.Sleep(time.Minute)
			regain(c)
		}, true, 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.agents = 1
				all := []*member{c.memoryMember("a"), c.memoryMember("b"), c.memoryMember("c")}
				c.grant("web", web())
				cfg := c.config()
				var dials atomic.Int32
				dial := cfg.Dial
				cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
					dials.Add(1)
					return dial(ctx, addr)
				}
				a := run(t, cfg)
				synctest.Wait()
				i := slices.IndexFunc(all, func(m *member) bool { return m.addr == a.Status().Member })
				want, third := all[i], all[(i+2)%3]
				dials.Store(0)
				row.fault(want, all[(i+1)%3], third)
				time.Sleep(2 * time.Second)
				if row.movesToC {
					want = third
				}
				if got := a.Status().Member; got != want.addr || dials.Load() > row.maxDials {
					t.Errorf("the agent is at %q after %d dials, want %q after at most %d",
						got, dials.Load(), want.addr, row.maxDials)
				}
				current(t, a.Agent, caller("web"))
			})
		})
	}
}

func TestLargeFleetLeavesWithinFiveSeconds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.agents = 5000
		all := []*member{c.memoryMember("a"), c.memoryMember("b"), c.memoryMember("c")}
		a := run(t, c.config())
		synctest.Wait()
		for round := range 20 { // the waits and the order of the members are random
			if round >= 10 {
				a.link.ExpectFailover()
				if slack := a.link.Slack(); slack < 5*time.Second {
					t.Fatalf("the slack is %v, want the agent to expect a long overload", slack)
				}
			}
			i := slices.IndexFunc(all, func(m *member) bool { return m.addr == a.Status().Member })
			setHealth(failover.CurrentService, false, all[i], all[(i+1)%3])
			time.Sleep(5 * time.Second)
			if got, want := a.Status().Member, all[(i+2)%3].addr; got != want {
				t.Fatalf("the agent is at %q, want %q", got, want)
			}
			setHealth(failover.CurrentService, true, all...)
			synctest.Wait()
		}
	})
}

func TestLeavingAMemberBehindALoadBalancer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		first, second := c.memoryMember("a"), c.memoryMember("b")
		var target atomic.Pointer[member]
		target.Store(first)
		cfg := c.config()
		cfg.Servers = []string{"balancer:1"}
		cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
			if addr != "balancer:1" {
				return nil, net.ErrClosed
			}
			return target.Load().mem.DialContext(ctx)
		}
		run(t, cfg)
		synctest.Wait()
		setHealth(failover.CurrentService, false, first)
		time.Sleep(2 * time.Second)
		target.Store(second)
		time.Sleep(3 * time.Second)
		for m, want := range map[*member]int{first: 0, second: 1} {
			m.set(func() {
				if len(m.streams) != want {
					t.Errorf("member %s has %d streams, want %d", m.name, len(m.streams), want)
				}
			})
		}
	})
}

func TestHungMemberDoesNotWithholdACachedJWT(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.grant("web", web())
		a := run(t, c.config())
		first := must(a.FetchJWT(t.Context(), caller("web"), []string{"db"}, spiffeid.ID{}))[0]
		m.set(func() { m.hangJWT = true })
		for _, valid := range []bool{true, false} {
			if valid {
				time.Sleep(time.Until(first.ExpiresAt) * 3 / 4)
			} else {
				time.Sleep(time.Until(first.ExpiresAt))
			}
			ctx, cancel := context.WithTimeout(t.Context(), freshWait+time.Millisecond)
			_, err := a.FetchJWT(ctx, caller("web"), []string{"db"}, spiffeid.ID{})
			cancel()
			if (err == nil) != valid {
				t.Errorf("got the error %v, want the cached token: %t", err, valid)
			}
		}
	})
}
