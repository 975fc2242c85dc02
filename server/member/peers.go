package member

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// checkNoCluster keeps a member without data and without a join token from creating a second CA while its cluster
// runs. The answers cannot be authenticated, but an impostor can only delay a first installation.
func (m *member) checkNoCluster(ctx context.Context) error {
	if len(m.c.Cluster.Peers) == 0 {
		return nil
	}
	f, err := newFormer(m.c, nil, m.version, m.log)
	if err != nil {
		return err
	}
	f.dialer.Lookup = m.dialer.Lookup
	for _, p := range f.probePeers(ctx) {
		if p.err == nil {
			f.guard.cancel(p.asSign())
			return fmt.Errorf("%w: data_dir %s is empty, but %s is already running at %s (cluster.peers). Check that "+
				"the data disk is mounted. If the data is lost, run \"countersign cluster remove %s\" on another "+
				"member. Then join again with a new token (docs/operate/cluster.md#replace-a-dead-member)",
				identity.ErrPrecondition, m.c.DataDir, p.id, p.address, m.c.Name)
		}
		if m.newCAWait.Load() == nil { // a waiting member asks again and again
			m.log.Info("no member answers at an address of cluster.peers", "error", p.err)
		}
	}
	return ctx.Err()
}

// examinePeers looks for members of another cluster of this trust domain, at cluster.peers and at the addresses of
// unreachable members. Such a cluster arises if the first member loses its data while its peers are down.
func (m *member) examinePeers(ctx context.Context, x *checks.Report) {
	m.examineDuplicates(x)
	if len(x.Healths) == 0 && x.HealthErr == nil { // another member asks, and makes its own probes
		return
	}
	if x.Took >= connectTime { // a dead member has been awaited already
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, connectTime/4)
		defer cancel()
	}
	addresses := slices.Clone(m.c.Cluster.Peers)
	for _, h := range x.Healths {
		addresses = slices.DeleteFunc(addresses, func(a string) bool { return a == h.Address })
		if !h.Reachable && !h.TimedOut { // another cluster's member refuses at once
			addresses = append(addresses, h.Address)
		}
	}
	found := make([]peer, len(addresses))
	var wg sync.WaitGroup
	for i, address := range addresses {
		wg.Go(func() { found[i] = identifyPeer(ctx, m.dialer.Dial, m.td, address) })
	}
	wg.Wait()
	verify := mtls.Member(m.tls, "").VerifyPeerCertificate
	for _, p := range found {
		if p.err != nil {
			continue
		}
		if err := verify(p.chain, nil); err != nil {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.General("peer " + p.address),
				Problem: fmt.Sprintf("the server at this address (%s) belongs to another cluster or was removed from "+
					"this one: %v", p.id, err),
				Remedy: "run \"countersign bundle show\" on both servers to see which has the root that your " +
					"agents trust. Stop the other server, move its data_dir away and join it again " +
					"(docs/operate/rebuild.md)",
			})
		}
	}
}

func (m *member) examineDuplicates(x *checks.Report) {
	found := m.node.Duplicates()
	for _, id := range slices.Sorted(maps.Keys(found)) {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Member(id),
			Problem:  found[id],
			Remedy: "disable the service on the machine that you do not want to keep. To keep the instance that " +
				"was stopped, follow the steps in its log. This finding clears after ten minutes",
		})
	}
}
