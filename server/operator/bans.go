package operator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/internal/checks/warning"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/internal/state/txn"
	"countersign.io/countersign/server/internal/effects"
	"countersign.io/countersign/server/internal/holders"
	"countersign.io/countersign/server/rpc"
)

// ban also has proxies refuse the SVIDs of all that the ban shuts out. Members need no revocation for that.
func (s *Service) ban(ctx context.Context, a *identity.Agent) error {
	if id, err := spiffeid.FromString(a.ID); err == nil && s.cfg.State.Level() >= featurelevel.Stamps {
		if err := s.cfg.State.BanAndRevoke(ctx, s.revocationOf(ctx, id)); !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
	}
	if err := s.cfg.State.BanAgent(ctx, a.ID); err != nil {
		return err
	}
	return s.revokeBanned(txn.Require(ctx, nil), a) // the ban has changed what they name
}

// deleteKubeCluster also has proxies refuse the SVIDs of its pods, from level 6 on.
func (s *Service) deleteKubeCluster(ctx context.Context, name string) error {
	id, err := revocation.KubeClusterID(s.cfg.TrustDomain, name)
	if err == nil && s.cfg.State.Level() >= featurelevel.Stamps {
		err := s.cfg.State.DeleteKubeClusterAndRevoke(ctx, s.revocationOf(ctx, id))
		if !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
	}
	return s.cfg.State.DeleteKubeCluster(ctx, name)
}

// podsThatRemain says which SVIDs of a kube cluster proxies accept after its removal; empty: none.
func (s *Service) podsThatRemain(k *identity.KubeCluster) string {
	switch {
	case s.cfg.State.Level() < featurelevel.Stamps:
		return "proxies accept the SVIDs of the cluster's pods until they expire, because the upgrade from 0.4.0 is " +
			"not finished. Revoke their IDs"
	case s.cfg.State.History().AllStamped(s.cfg.Now(), s.cfg.State.Authorities()):
	case k.Kubeconfig != "": // otherwise even the SVIDs of 0.4.0 have the cluster's whole tag
		return revocation.PodsThatRemain
	}
	return ""
}

// warnOfUpstream says that a revocation does not reach the upstream cluster, if there is one. No admin can avoid that,
// so the warning does not stop --strict.
func (s *Service) warnOfUpstream(r *effects.Report, whose string) {
	if !holders.HasUpstreamCluster(s.cfg.State.Foreign(), s.cfg.State.Authorities()) {
		return
	}
	r.Warnings = append(r.Warnings, effects.Warning{
		Kind: effects.Caution, Name: warning.AccessRemains, Inherited: true,
		Text: "the upstream cluster and its other downstream clusters accept the SVIDs of " + whose + " until they " +
			"expire. If they were stolen, revoke each SPIFFE ID in the upstream cluster: `countersign revocation " +
			"create --id ID`",
	})
}

func (s *Service) revocationOf(ctx context.Context, id spiffeid.ID) revocation.Record {
	r := revocation.Earlier(id, s.latestTime(ctx), s.cfg.MaxStaleness, 0)
	r.By = rpc.CallOf(ctx).Name()
	return r
}

// revokeBanned is the second write of a ban at level 5. Banning again makes up for its failure.
func (s *Service) revokeBanned(ctx context.Context, banned *identity.Agent) error {
	id, err := spiffeid.FromString(banned.ID)
	if err != nil || s.cfg.State.Level() < featurelevel.Digests {
		return nil
	}
	r := s.revocationOf(ctx, id)
	r.Ban, r.Holders = true, []uint32{origin.AgentTag(banned)}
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
		return fmt.Errorf("the agent is banned, but revoking its SVIDs failed (%w), so proxies may still accept "+
			"them. Ban the agent again", err)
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
