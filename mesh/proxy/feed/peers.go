package feed

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// peerScanPause is how often the open connections are searched for expired SVIDs.
	peerScanPause = 5 * time.Second
	// maxPeerPause is the longest time between two questions about one ID. If its SVIDs are shorter, their lifetime
	// counts instead, because whoever chose it wants access to end sooner.
	maxPeerPause = time.Minute
	peerTimeout  = 30 * time.Second
)

// Peers is the part of proxy.Proxy whose connections may outlast an SVID. It describes the methods.
type Peers interface {
	ExpiredPeers() map[string]time.Duration
	CloseExpired(id string)
}

// WatchPeers closes the connections of expired peers whose IDs nothing grants any more, until ctx ends.
//
// Only a member's answer closes a connection. After any error, also that of an agent or a member which lacks the call,
// everything stays open until the next question.
func WatchPeers(ctx context.Context, agent meshv1.MeshClient, peers Peers, log *slog.Logger) {
	askedAt := map[string]time.Time{}
	for retry.Sleep(ctx, retry.Jitter(peerScanPause)) {
		expired := peers.ExpiredPeers()
		maps.DeleteFunc(askedAt, func(_ string, at time.Time) bool { return time.Since(at) >= maxPeerPause })

		var due []string
		for id, lifetime := range expired {
			if at, asked := askedAt[id]; !asked || time.Since(at) >= lifetime {
				due, askedAt[id] = append(due, id), time.Now()
			}
		}

		for ids := range slices.Chunk(due, identity.MaxCheckedPeers) {
			asking, cancel := context.WithTimeout(withHeader(ctx), peerTimeout)
			answer, err := agent.CheckPeers(asking, &meshv1.CheckPeersRequest{SpiffeIds: ids})
			cancel()
			if err != nil {
				log.Debug("cannot check the peers whose SVIDs have expired, so their connections stay open",
					"error", err)
				break
			}
			for _, id := range answer.Withdrawn {
				peers.CloseExpired(id)
			}
		}
	}
}
