package authority

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/authority/rollout"
)

// cutOff reports the SVIDs that may outlast a rotation's use deadline, although their holders get the new bundle.
// Without that deadline, the rotation waits for all of them. The admin has asked for the deadline, so what is left to
// do is a follow-up, and does not stop --strict.
func (s *Service) cutOff(ctx context.Context, r *identity.Rotation, old *identity.Authority) (all []rollout.Status) {
	if r.UseDeadline == 0 || old.State == identity.AuthorityRevoked {
		return nil
	}
	earliest := s.cfg.Now().Add(r.UseDeadline) // of the revocation
	if r.Phase == identity.RotationRevoke {
		earliest = r.PhaseAt.Add(r.UseDeadline)
	}
	add := func(name, why, todo string) {
		all = append(all, rollout.Status{
			Holder: rollout.Holder{Kind: rollout.CutOff, Name: name, Group: true}, State: rollout.CannotKnow,
			Why: why + ", so the use deadline may cut them off", Todo: todo, FollowUp: true,
		})
	}

	ctx, cancel := context.WithTimeout(ctx, holdersTime)
	defer cancel()
	c := s.cfg.Gates.cfg.Census.Take(ctx, old.Kind, old.ID)
	outlasts := func(m presence.Report) bool { return m.Until.After(earliest) || !m.Since.IsZero() }
	untracked := len(c.Failed) > 0 || slices.ContainsFunc(c.Reports, outlasts)

	if old.Kind == identity.AuthorityJWT {
		if untracked {
			add("(JWT-SVIDs that are minted or in use)", "a token stays as it was signed", "fetch or mint new tokens")
		}
		return append(all, s.minted(ctx, audit.MintJWT, old, earliest)...)
	}

	longest := s.cfg.Gates.cfg.Ledger.LongestTTL(old.Kind)
	if !r.Taint && r.UseDeadline < longest/2 {
		add("(workloads of connected agents)",
			"without --taint, agents take up to "+prose.Duration(longest/2)+" to renew them", "")
	}
	if r.UseDeadline < longest {
		add("(programs that do not reload theirs)", "they last for up to "+prose.Duration(longest),
			"restart those programs")
	}
	if untracked {
		add("(minted ones, people's sessions, sidecars and ACME hosts)", "no agent renews them",
			"renew them, and have people log in again. To list all minted SVIDs, run: `countersign audit query "+
				"--action mint.x509 --outcome ok --since 24h`")
	}
	return append(all, s.minted(ctx, audit.MintX509, old, earliest)...)
}

// minted names the IDs for which old has minted an SVID that is valid after a time. Only the audit logs have those. If
// the search misses some, the row of cutOff for all untracked SVIDs still covers them.
func (s *Service) minted(ctx context.Context, action audit.Action, old *identity.Authority,
	after time.Time) (all []rollout.Status) {
	if s.cfg.SearchLogs == nil {
		return nil
	}
	since := times.Later(s.cfg.Now().Add(-identity.MaxX509TTL), old.ActivatedAt)
	ends := map[string]time.Time{}
	s.cfg.SearchLogs(ctx, func(e *audit.Record) {
		byOld := old.State == identity.AuthorityActive || e.Time.Before(old.RetiredAt)
		if byOld && len(e.Subjects) > 0 && e.NotAfter.After(after) && len(ends) < maxNamed {
			ends[e.Subjects[0]] = times.Later(ends[e.Subjects[0]], e.NotAfter)
		}
	}, &adminv1.AuditQuery{
		Since: api.TimeToWire(since), Actions: []string{string(action)}, Outcome: string(audit.OK),
	})

	for _, id := range slices.Sorted(maps.Keys(ends)) {
		all = append(all, rollout.Status{
			Holder: rollout.Holder{Kind: rollout.Minted, Name: id}, State: rollout.NotYet, FollowUp: true,
			Why: fmt.Sprintf("it is valid until %s, but stops working when the old authority is revoked",
				ends[id].UTC().Format(time.RFC3339)),
			Todo: "mint a new one",
		})
	}
	return all
}
