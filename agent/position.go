package agent

import (
	"countersign.io/countersign/agent/internal/trust"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity/epoch"
)

// sawPush notes the position of a push.
func (a *Agent) sawPush(m *nodev1.SyncResponse) {
	a.store.SawPush(epoch.Position{
		Sequence: m.GetBundleSequence(),
		Revision: max(m.GetRevision(), m.GetRules().GetRevision()),
	})
}

// describeHistory tells a member what the agent has seen, from which that can tell whether the cluster has lost it.
func (a *Agent) describeHistory(hello *nodev1.Hello) {
	seen := a.store.Position()
	before := a.before.Load()
	if seen.Sequence == 0 && before != nil && trust.SharesAuthority(before.Own, a.newest().Own) {
		seen.Sequence = before.Own.Sequence // after a reboot only the key file is left
	}
	hello.SeenSequence, hello.SeenRevision = seen.Sequence, seen.Revision
	if len(hello.RevocationDigests) > 0 { // otherwise it has none, or those of another cluster
		hello.HighestMark = uint64(a.revoked().Highest())
	}
}
