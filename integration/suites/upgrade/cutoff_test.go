//go:build integration

package upgrade

import (
	"errors"
	"fmt"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAgentLeavesACutOffMember has an agent learn on its stream that its member has lost the leader. The agent can
// reach that member all the time.
func TestAgentLeavesACutOffMember(t *testing.T) {
	t.Parallel()
	harness.NeedPrograms(t, "ip")
	old := harness.BuildRelease(t, harness.LastCommit)
	for name, bin := range map[string]struct{ members, agent string }{
		"same release":    {harness.Bin, harness.Bin},
		"earlier agent":   {harness.Bin, old},
		"earlier members": {old, harness.Bin},
	} {
		t.Run(name, func(t *testing.T) {
			network, err := cluster.NewNet(int(harness.Networks.Add(1)))
			if err != nil {
				t.Skipf("no network namespaces here: %v", err)
			}
			t.Cleanup(network.Close)
			w := harness.NewWorldOf(t, bin.members, 3, "", func(c *cluster.Cluster) { c.Net = network })
			w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
			w.Bin = bin.agent
			a := w.Agent()
			w.Serves(a)

			cutOff := w.ConnectedTo()
			for _, m := range w.Members {
				if m == cutOff {
					continue
				}
				if err := errors.Join(network.Cut(m.Name, cutOff.Name), network.Cut(cutOff.Name, m.Name)); err != nil {
					t.Fatal(err)
				}
			}

			w.Eventually("the agent moves to another member", func() error {
				for _, m := range w.Members {
					if agents, _ := w.Metric(m.Health, "countersign_agents_connected"); m != cutOff && agents == 1 {
						return nil
					}
				}
				return fmt.Errorf("it is still at %s", cutOff.Name)
			})
			w.Serves(a)
		})
	}
}
