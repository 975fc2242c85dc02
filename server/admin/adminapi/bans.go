package adminapi

import (
	"context"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
)

// ban also has proxies refuse the SVIDs of all that the ban shuts out. Members need no revocation for that.
func (s *Service) ban(ctx context.Context, a *identity.Agent) error {
	id, err := spiffeid.FromString(a.ID)
	if err != nil { // no SVID has such an ID
		return s.cfg.State.BanAgent(ctx, a.ID)
	}
	return s.cfg.State.BanAndRevoke(ctx, s.revocationOf(ctx, id))
}

// deleteKubeCluster also has proxies refuse the SVIDs of its pods.
func (s *Service) deleteKubeCluster(ctx context.Context, name string) error {
	id, err := revocation.KubeClusterID(s.cfg.TrustDomain, name)
	if err != nil { // no record can have such a name
		return s.cfg.State.DeleteKubeCluster(ctx, name)
	}
	return s.cfg.State.DeleteKubeClusterAndRevoke(ctx, s.revocationOf(ctx, id))
}

// podsThatRemain says which SVIDs of a kube cluster proxies accept after its removal; empty: none.
func (s *Service) podsThatRemain(k *identity.KubeCluster) string {
	switch {
	case s.cfg.State.History().AllStamped(s.cfg.Now(), s.cfg.State.Authorities()):
	case k.Kubeconfig != "": // otherwise even SVIDs without a stamp have the cluster's whole tag
		return revocation.PodsThatRemain
	}
	return ""
}

// warnOfUpstream says that a revocation does not reach the upstream cluster, if there is one. No admin can avoid that,
// so the warning does not stop --strict.
func (s *Service) warnOfUpstream(r *effects.Report, whose string) {
	if !rollout.HasUpstreamCluster(s.cfg.State.Foreign(), s.cfg.State.Authorities()) {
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

// latestTime also goes by the other members' clocks. By one that is behind, a revocation would be over when it is made.
func (s *Service) latestTime(ctx context.Context) time.Time {
	ctx, cancel := context.WithTimeout(ctx, revocation.AskClocksFor)
	defer cancel()
	if t := s.cfg.Clock.TimeOnRecord(ctx); t.After(s.cfg.Now()) {
		return t
	}
	return s.cfg.Now()
}
