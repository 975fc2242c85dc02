package failovertest

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/internal/network/failover"
)

// RunFollower checks a caller of failover.Members.Follow. Its Ask must keep a stream open until the test ends.
func RunFollower(t *testing.T, caller Caller) {
	healthy := leaderless()
	hangs := func(c *Cluster) { c.frozen.Store(true) }
	// The search for another member begins two to three seconds after the hang, and the hung member keeps it going.
	hangsDuringRestart := func(takes time.Duration) func(*Cluster) {
		return func(c *Cluster) {
			hangs(c)
			c.restarts.Store(true)
			time.AfterFunc(takes, func() { c.restarts.Store(false) })
		}
	}
	caller.streams = true
	for name, row := range map[string]struct {
		before, then func(*Cluster)
		asked        []string
	}{
		"healthy":                  {healthy, healthy, []string{first}},
		"hangs":                    {healthy, hangs, []string{first, second}},
		"hangs, other restarts":    {healthy, hangsDuringRestart(3500 * time.Millisecond), []string{first, second}},
		"hangs, other stays down":  {healthy, hangsDuringRestart(time.Hour), []string{first}},
		"loses the leader":         {healthy, leaderless(first), []string{first, second}},
		"never had a leader":       {leaderless(first), leaderless(first), []string{second}},
		"quorum is lost":           {healthy, leaderless(first, second), []string{first}},
		"quorum returns elsewhere": {leaderless(first, second), leaderless(first), []string{first, second}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t, none, caller)
				row.before(c)
				t.Cleanup(func() {
					synctest.Wait()
					if c.open != 0 {
						t.Errorf("it left %d connections open, want none", c.open)
					}
				})
				go func() { _ = caller.Ask(t, c) }() // it ends with the test
				time.Sleep(15 * time.Second)         // on the fake clock
				synctest.Wait()                      // a probe is due at the same instant
				row.then(c)
				time.Sleep(5 * time.Second)
				synctest.Wait()
				c.mu.Lock()
				defer c.mu.Unlock()
				if !slices.Equal(c.asked, row.asked) {
					t.Errorf("the stream went to the members %v, want %v", c.asked, row.asked)
				}
			})
		})
	}
}

func leaderless(names ...string) func(*Cluster) {
	return func(c *Cluster) {
		for name, h := range c.health {
			status := healthv1.HealthCheckResponse_SERVING
			if slices.Contains(names, name) {
				status = healthv1.HealthCheckResponse_NOT_SERVING
			}
			h.SetServingStatus(failover.CurrentService, status)
		}
	}
}

// RunPreferring checks a caller of failover.Members.DialCurrent.
func RunPreferring(t *testing.T, caller Caller) {
	for _, row := range []struct {
		leaderless []string
		want       string
	}{{nil, first}, {[]string{first}, second}, {[]string{first, second}, first}} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, none, caller)
			leaderless(row.leaderless...)(c)
			check(t, caller.Ask(t, c))
			synctest.Wait()
			c.mu.Lock()
			defer c.mu.Unlock()
			if !slices.Equal(c.asked, []string{row.want}) || c.open != 0 {
				t.Errorf("with %v out of date, it asked %v and left %d connections open, want %s and none",
					row.leaderless, c.asked, c.open, row.want)
			}
		})
	}
}
