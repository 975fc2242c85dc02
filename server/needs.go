package server

import (
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/clock"
	"countersign.io/countersign/server/issuance"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// The services reach each other through released interfaces, and must never get a fallback of package adapt.
var (
	_ adapt.Doorkeeper[rpc.Caller] = (*access.Service)(nil)
	_ adapt.Powers[rpc.Caller]     = (*access.Service)(nil)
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
