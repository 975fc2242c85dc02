package authority

import (
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/presence"
)

// An agent chooses its own name, so a name that another agent or a member has must not stand for it.
func TestGateNamesAgentsUnlessTheyShareAName(t *testing.T) {
	const id = "spiffe://example.org/countersign/agent/"
	g := gate{agents: []identity.Agent{
		{ID: id + "1", Name: "db-1"}, {ID: id + "2", Name: "web"}, {ID: id + "3", Name: "web"},
		{ID: id + "4", Name: "ca-1"}, {ID: id + "5", Name: "till", KubeNode: "node-7"},
	}}
	g.members(presence.Result{Reports: []presence.Report{{Member: "ca-1"}}}, func(presence.Report) string { return "" })
	for _, name := range []string{"ca-1", id + "1", id + "2", id + "4", id + "5"} {
		g.wait(time.Time{}, name, "it is away")
	}
	var got []string
	for _, w := range g.toWire().Waiting {
		got = append(got, waiterName(w))
	}
	if want := []string{"ca-1", "agent db-1", id + "2", id + "4", "agent till"}; !slices.Equal(got, want) {
		t.Errorf("the gate waits for %q, want %q", got, want)
	}
}
