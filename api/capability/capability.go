// Package capability sets and checks the flags by which members, agents and proxies tell each other what they support.
//
// This release works with the previous one, which supports all of it, so no code chooses a behavior by these flags.
// They must still be sent. The previous release rejects a peer without them.
//
// A peer that lacks a flag is rejected, because it could not enforce all revocations or would miss other updates. A
// flag may be demanded only if the previous release sends it always. That is not so for Ack.tells, which an agent
// leaves out while it uses too many authorities, or for State.takes_pods, which depends on the feature level.
package capability

import (
	"context"
	"fmt"

	"google.golang.org/grpc/metadata"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// egressHeader is the gRPC metadata with which a proxy says that it obeys the label countersign.io/egress.
const egressHeader = "countersign-egress-label"

// errOldProxy is a denial, because an old proxy then drops its intentions and lets no more callers in. After any other
// error it would keep them until its SVID expires, without hearing of a new deny or a revocation.
var errOldProxy = fmt.Errorf("%w: this proxy or SDK program is too old for the agent. Upgrade the program, or "+
	"replace the pod to upgrade its proxy", identity.ErrDenied)

// OfAgent sets the flags of an agent or a sidecar, and returns hello.
func OfAgent(hello *nodev1.Hello) *nodev1.Hello {
	hello.TakesRevocations, hello.ReadsStamps, hello.TakesCurrent = true, true, true
	hello.Algorithms = identity.UsableAlgorithms()
	return hello
}

// CheckAgent rejects an agent or a sidecar that is too old. The error is no denial, because the agent would take that
// for the end of its own identity.
func CheckAgent(hello *nodev1.Hello) error {
	if hello.GetTakesRevocations() && hello.GetReadsStamps() && hello.GetTakesCurrent() {
		return nil
	}
	return fmt.Errorf("%w: this agent or sidecar (version %q) is too old for the member. Upgrade the agent, or "+
		"replace the pod to upgrade its sidecar", identity.ErrPrecondition, hello.GetVersion())
}

// OfMember sets the flags of a member, and returns state.
func OfMember(state *nodev1.State) *nodev1.State {
	state.SendsRevocations, state.GivesTurns, state.TakesRereads, state.TakesPods = true, true, true, true
	return state
}

// CheckMember rejects a member whose first message on a stream shows that it is too old. The error wraps
// identity.ErrUnavailable, because another member may be newer.
func CheckMember(first *nodev1.SyncResponse) error {
	state := first.GetState()
	if state.GetSendsRevocations() && state.GetGivesTurns() && state.GetTakesRereads() && first.Current != nil {
		return nil
	}
	return fmt.Errorf("%w: the member is too old for this agent. Upgrade the members", identity.ErrUnavailable)
}

// CheckProxy rejects a proxy or an SDK program that is too old for the intentions and revocations that it asks for.
//
// Two callers do not set takes_revocations, so that flag is not demanded. One follows the intentions for an Envoy.
// The other is an admin's command, which reads only the revoked authorities and sets no flag at all.
func CheckProxy(req *meshv1.WatchRulesRequest) error {
	onlyAuthorities := req.GetOnlyRevoked() && !req.GetTakesRevocations()
	if req.GetReadsStamps() || onlyAuthorities {
		return nil
	}
	return errOldProxy
}

// OfMeshProxy returns the context with which a proxy opens its stream to the agent's directory.
func OfMeshProxy(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, egressHeader, "true")
}

// CheckMeshProxy rejects a stream to the agent's directory from a proxy that is too old.
func CheckMeshProxy(ctx context.Context) error {
	if len(metadata.ValueFromIncomingContext(ctx, egressHeader)) == 0 {
		return errOldProxy
	}
	return nil
}
