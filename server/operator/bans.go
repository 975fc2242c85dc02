package operator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/server/rpc"
)

// revokeBanned has proxies refuse the SVIDs of all that a ban shuts out. Members need no revocation for that. Banning
// again makes up for a failure.
func (s *Service) revokeBanned(ctx context.Context, banned *identity.Agent) error {
	id, err := spiffeid.FromString(banned.ID)
	if err != nil || s.cfg.State.Level() < authn.LevelDigests {
		return nil
	}
	r := revocation.Earlier(id, s.latestTime(ctx), s.cfg.MaxStaleness, 0)
	r.Ban, r.By, r.Holders = true, rpc.CallOf(ctx).Name(), []uint32{origin.AgentTag(banned)}
	if k, ok := s.cfg.State.KubeCluster(banned.KubeCluster); ok && banned.KubeNode != "" {
		r.Holders = append(r.Holders, origin.NodeTag(k, banned.KubeNode))
	}
	for after, more := "", banned.KubeNode != "" || banned.CommonName() != ""; more; more = after != "" {
		var page []*identity.Agent
		page, after = s.cfg.State.Agents(after, 1000)
		for _, a := range page {
			if with, _ := s.cfg.State.BannedWith(a); with == banned.ID && a.ID != banned.ID {
				r.Holders = append(r.Holders, origin.AgentTag(a))
			}
		}
	}
	if _, err := s.cfg.State.Revoke(ctx, r); err != nil && !errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("it is banned, but proxies may still accept its earlier SVIDs, so ban it again: %w", err)
	}
	return nil
}

// latestTime also goes by the other members' clocks. By one that is behind, a revocation would be over when it is made.
func (s *Service) latestTime(ctx context.Context) time.Time {
	ctx, cancel := context.WithTimeout(ctx, revocation.AskClocksFor)
	defer cancel()
	if t := s.cfg.Clock.TimeOnRecord(ctx); t.After(s.cfg.Now()) {
		return t
	}
	return s.cfg.Now()
}
