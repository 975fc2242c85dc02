package presence

import (
	"context"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/servertest"
)

// rotor is the service on a member whose clock stands still. It also stands in for package push.
type rotor struct {
	*servertest.Member
	srv *Service
}

func newRotor(t *testing.T, edit func(*Config)) *rotor {
	r := &rotor{Member: servertest.NewMember(t).WithAuthorities()}
	agents, err := access.New(access.Config{Self: r.Self, State: r.State})
	r.State.Must(err)
	cfg := Config{
		Self: r.Self, State: r.State, Cluster: r.Cluster.View(), CA: r.CA, RPC: r.RPC, Push: r, Access: agents,
		Clock: clock.New(clock.Config{
			Self: r.Self, Cluster: r.Cluster.View(), Source: clock.Source{Uptime: r.Uptime},
		}),
		Ledger:       livesvids.NewLedger(livesvids.Config{State: r.State, Now: r.Self.Now}),
		BeforeForget: func(context.Context, []*identity.Agent) error { return nil },
		Downstreams:  func(string) []livesvids.Party { return nil },
	}
	edit(&cfg)
	r.srv, err = New(cfg)
	r.State.Must(err)
	return r
}

func (*rotor) Parties(string, time.Duration, time.Time) []livesvids.Party { return nil }

func (*rotor) Lacking(identity.Algorithm) []livesvids.Party { return nil }
