package revocations

import (
	"context"
	"fmt"
	"time"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/authority/rollout"
)

// This file has what a report says about the other clusters of the trust domain.

// judgeDownstreams says for each downstream cluster whether it enforces the revocation.
func (s *Service) judgeDownstreams(ctx context.Context, r *revocation.Record) []rollout.Status {
	ids, _ := s.cfg.Holders.Downstreams(s.cfg.Now())
	var answers map[string]*downstreamv1.Enforcement
	if len(ids) > 0 {
		answers = s.cfg.Sites(ctx, r.LogIndex())
	}
	var all []rollout.Status
	for _, id := range ids {
		site := rollout.Status{
			Holder: rollout.Holder{Kind: rollout.Downstream, Name: id}, State: rollout.NotYet, Todo: byHand(r),
		}
		switch e, connected := answers[id]; {
		case !connected:
			site.State = rollout.CannotKnow
			site.Why = "it is disconnected, and gets the revocation when it reconnects"
		case e == nil:
			site.Why, site.Todo = "it is connected, but has not confirmed the revocation yet",
				"check this report again in a moment"
		case e.Behind > 0:
			site.Why = fmt.Sprintf("the revocation is not enforced by %d of its members, agents and proxies", e.Behind)
			site.Todo = "to see which, run in that cluster: `countersign revocation show " + shellword.Quote(r.Key()) +
				"`"
		default:
			site.State, site.Todo = rollout.HasIt, ""
			site.Why = fmt.Sprintf("its members, %s and %s enforce the revocation",
				prose.Count(e.Agents, "agent", "agents"), prose.Count(e.Proxies, "proxy", "proxies"))
		}
		all = append(all, site)
	}
	return all
}

// judgeUpstream returns the upstream cluster, if there is one and the revocation did not come from it.
func (s *Service) judgeUpstream(r *revocation.Record) []rollout.Status {
	h, ok := s.cfg.Holders.Upstream()
	if !ok || r.Upstream != nil {
		return nil
	}
	return []rollout.Status{{
		Holder: h, State: rollout.CannotKnow, Why: "it does not receive this cluster's revocations",
		Todo: "revoke the workloads' SVIDs in the upstream cluster too, if you have not already " +
			"(docs/previews/downstream-clusters.md)",
	}}
}

// byHand says how to shut the copy out of a cluster that does not get the record. It avoids a revocation by ID, which
// below level 6 may miss the SVIDs of other clusters.
func byHand(r *revocation.Record) string {
	if kindOf(r) == ofSerial {
		return "until then, run in that cluster: `countersign revocation create --force --serial " + r.Key() + "`"
	}
	return "until then, revoke the serial numbers in that cluster, or deny the IDs with intentions " +
		"(docs/previews/downstream-clusters.md)"
}

// limits says which SVIDs a record leaves valid, although its name suggests otherwise.
func (s *Service) limits(r *revocation.Record) (warnings []string) {
	add := func(format string, args ...any) { warnings = append(warnings, fmt.Sprintf(format, args...)) }
	allStamped := s.cfg.State.History().AllStamped(s.cfg.Now(), s.cfg.State.Authorities())
	switch kind := kindOf(r); {
	case r.Upstream != nil && r.Upstream.Spares != 0:
		add("%s is an admin of this cluster, so the upstream's revocation does not cover the SVIDs that this cluster "+
			"issued. To revoke those, revoke the ID here too",
			r.ID)
	case r.Upstream != nil, kind == ofPerson:
		return nil
	case kind == ofKubeCluster && !allStamped:
		add("%s", revocation.PodsThatRemain)
	case kind == ofBan && !allStamped:
		add("if this machine was evicted in the last day, proxies may accept SVIDs that it got below feature " +
			"level 6. Revoke their IDs")
	case kind == ofID && r.Cluster == 0 && s.hasOtherIssuers():
		add("this revocation may miss SVIDs that other clusters issued. Revoke their serial numbers, or repeat the " +
			"revocation")
	case kind == ofID && !s.cfg.Now().Before(r.BlockUntil):
		if first := s.cfg.State.Revocations().Repeated(r, idOf(r)); first != nil {
			add("the upstream's revocation of this ID arrived at %s. SVIDs that other clusters issued since then "+
				"stay valid. If those were stolen too, revoke again at the upstream, or add --block",
				first.CreatedAt.Format(time.RFC3339))
		}
	}
	if r.Upstream == nil && s.hasUpstreamCluster() {
		add("the upstream cluster and its other downstream clusters do not receive this revocation. Revoke at the " +
			"upstream too, if you have not already. Until then, their legitimate workloads with these SVIDs are also " +
			"rejected here")
	}
	return warnings
}

func (s *Service) hasUpstreamCluster() bool {
	return rollout.HasUpstreamCluster(s.cfg.State.Foreign(), s.cfg.State.Authorities())
}

// hasUnreachedIssuers is hasOtherIssuers without the downstream clusters, which the report judges one by one.
func (s *Service) hasUnreachedIssuers() bool {
	return s.cfg.State.Migration().Active() || s.hasUpstreamCluster()
}
