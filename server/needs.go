package server

import (
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/clock"
	"countersign.io/countersign/server/internal/effects"
	"countersign.io/countersign/server/internal/write"
	"countersign.io/countersign/server/issuance"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// The services reach each other through released interfaces, and must never get a fallback of package adapt.
var (
	_ adapt.Doorkeeper[rpc.Caller] = (*access.Service)(nil)
	_ adapt.Powers[rpc.Caller]     = (*access.Service)(nil)
	_ authn.State                  = wholeState{}
	_ adapt.Clock                  = (*clock.Service)(nil)
	_ adapt.Cluster                = peers.View{}
	_ adapt.Issuer                 = (*issuance.Service)(nil)
)

// wholeState has all methods of the store that any service needs.
type wholeState struct {
	adapt.Store
	releasedState
}

// releasedState puts the methods of State one level below those of adapt.Store, which repeats some.
type releasedState struct{ State }

// resolveState returns nil for an outside program's older State.
func resolveState(state State) *wholeState {
	store := adapt.StoreOf(state)
	if store == nil {
		return nil
	}
	return &wholeState{store, releasedState{state}}
}

// newPaths returns the path of writes, and that of the services which Secrets and ACME hand out. In a member they are
// the same.
func (s *Server) newPaths() (writes, handedOut *write.Path) {
	if s.whole == nil {
		writes = write.OrUnchecked(nil)
		return writes, writes
	}
	writes = write.New(s.whole, write.Config{
		RPC: func() *rpc.Server { return s.rpc }, Planner: func() *effects.Planner { return s.planner },
		ReadBarrier: s.cfg.Cluster.View().ReadBarrier, TrustDomain: s.cfg.TrustDomain, Now: s.cfg.Now,
	})
	if adapt.IsOurs(s.cfg.State) {
		return writes, writes
	}
	return writes, write.TrustingOwner(writes)
}
