package agent

import (
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/agent/internal/agenttest"
	nodev1 "countersign.io/countersign/api/node/v1"
)

func TestTaintIsReplacedInTurn(t *testing.T) {
	const spread = time.Minute
	for name, tt := range map[string]struct {
		turn   bool
		within time.Duration
	}{
		"at once in its turn": {true, time.Millisecond},
		"later without one":   {false, turnPatience*spread + time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.memoryMember("a")
				c.grant("web", web())
				a := run(t, c.config())
				<-watchUpdates(t, a.Agent, caller("web")).got
				next := agenttest.NewCA()
				c.rotate(next, true, spread)
				synctest.Wait()
				if u, ack := c.said(c.ca.ID()); u.GetSvids() != 2 {
					t.Fatalf("before its turn the agent reports %v", ack)
				}
				if tt.turn {
					c.push(&nodev1.SyncResponse{Revision: c.revision, Message: &nodev1.SyncResponse_State{
						State: &nodev1.State{GivesTurns: true, YourTurn: true},
					}})
				}
				time.Sleep(tt.within)
				synctest.Wait()
				if u, ack := c.said(next.ID()); u.GetSvids() != 2 || len(ack.Uses) != 1 {
					t.Errorf("after %v the agent reports %v", tt.within, ack)
				}
			})
		})
	}
}
