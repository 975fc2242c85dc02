package adminapi

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/servertest"
)

// rotor is the service on a member whose clock stands still.
type rotor struct {
	*servertest.Member
	srv *Service
}

// noObjections stands in for packages access and partners.
type noObjections struct {
	Access
	Partners
}

func (noObjections) CheckAdminSelectors(_, _ *identity.Entry) error { return nil }
func (noObjections) EntryWarnings(*identity.Entry) []string         { return nil }

func newRotor(t *testing.T) *rotor {
	m := servertest.NewMember(t).WithAuthorities()
	planner := effects.New(effects.Config{
		Self: m.Self, State: m.State, Leases: m.State.Leases,
		Federation: noObjections{}.EntryWarnings, Providers: noObjections{}.EntryWarnings,
	})
	writes := write.New(m.State, write.Config{
		Planner: func() *effects.Planner { return planner }, ReadBarrier: m.Cluster.ReadBarrier,
	})
	return &rotor{m, New(Config{
		Self: m.Self, State: m.State, Cluster: m.Cluster.View(), CA: m.CA, Access: noObjections{},
		Partners: noObjections{}, Planner: planner, Writes: writes,
		Clock: clock.New(clock.Config{
			Self: m.Self, State: m.State, Cluster: m.Cluster.View(), Source: clock.Source{Uptime: m.Uptime},
		}),
	})}
}
