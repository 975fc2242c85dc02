package agent

import (
	"context"
	"crypto"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/agent/internal/link"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

func TestConnectionIsKeptOverRenewals(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		keeps, ending bool
		want          int // streams after three renewals
	}{
		"the member extends it":           {keeps: true, want: 1},
		"an older member does not":        {want: 4},
		"its authority is being given up": {keeps: true, ending: true, want: 4},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				m := c.memoryMember("a")
				c.grant("web", web())
				c.ownTTL = 2 * time.Minute
				c.badOwn = func(s *nodev1.AgentSVID, _ crypto.PublicKey) {
					s.KeepsConnection, s.Agents = tt.keeps, 10_000
				}
				if tt.ending {
					c.bundle.Ending = []identity.Ending{{ID: c.ca.ID()}}
				}
				a := run(t, c.config())
				current(t, a.Agent, caller("web"))
				for range 3 {
					time.Sleep(time.Until(a.own.Load().RenewAt) + time.Second)
				}
				synctest.Wait()
				var streams int
				if m.set(func() { streams = m.hellos }); streams != tt.want || a.Ready() != nil {
					t.Errorf("%d streams, want %d; ready: %v", streams, tt.want, a.Ready())
				}
				if tt.want == 1 && a.link.BackgroundSlack() == 0 {
					t.Error("it gives members no more time: it has not learnt that the fleet has grown")
				}
			})
		})
	}
}

// A connection that was made during an overload is slow to notice a frozen member, so it is not kept.
func TestPatientConnectionIsReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.ownTTL, c.agents = 2*time.Minute, 5000
		c.badOwn = func(s *nodev1.AgentSVID, _ crypto.PublicKey) { s.KeepsConnection = true }
		a := run(t, c.config())
		eventually(t, "it is connected", func() bool { return a.Ready() == nil })
		a.link.Fail(sessionOf(t, a.Agent), link.ErrLags) // a failover in a large fleet
		for range 3 {
			time.Sleep(time.Until(a.own.Load().RenewAt) + time.Second)
		}
		synctest.Wait()
		var streams int
		if m.set(func() { streams = m.hellos }); streams != 3 {
			t.Errorf("%d streams, want the first, that of the failover, and one in its place", streams)
		}
	})
}

// A stream that the agent's member has failed once comes back to it, although the session goes on.
func TestSharedStreamReturns(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.memoryMember("b")
		c.badOwn = func(s *nodev1.AgentSVID, _ crypto.PublicKey) { s.KeepsConnection = true }
		a := run(t, c.config())
		eventually(t, "it is connected", func() bool { return a.Ready() == nil })
		session := sessionOf(t, a.Agent)
		ctx, stop := context.WithTimeout(t.Context(), 20*time.Minute)
		defer stop()
		var own []bool
		a.link.Share(ctx, func(error) {}, func(ctx context.Context, conn grpc.ClientConnInterface) {
			if own = append(own, conn == session.Conn); len(own) > 1 {
				<-ctx.Done()
			}
		})
		if want := []bool{true, false, true}; !slices.Equal(own, want) {
			t.Errorf("on the session's connection: %v, want %v", own, want)
		}
	})
}
