package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
)

const (
	// maxLag is how many log entries a healthy member may be behind.
	maxLag = 2048
	// maxSilence is how long a healthy member may go without hearing from the leader; elections take a second or two.
	maxSilence = 10 * time.Second
	// minDisk is the free space that the log and a snapshot of a large cluster need.
	minDisk = 128 << 20
)

// ClusterStatus asks every member for its status. It also answers without a leader, and says so.
func (s *Service) ClusterStatus(ctx context.Context, _ *adminv1.Empty) (*adminv1.ClusterStatusResponse, error) {
	health := s.cfg.Cluster.Health
	if limit, ok := callmeta.WaitLimit(ctx); ok && limit == 0 { // it only wants the level
		ctx, health = skipmembers.Alone(ctx), s.cfg.Cluster.View().Health
	}
	began := s.cfg.Clock.Uptime()
	all, err := health(ctx)
	if err != nil {
		return nil, fmt.Errorf("getting the members' status: %w", err)
	}
	clocks := s.cfg.Clock.Compare(all, s.cfg.Now(), s.cfg.Clock.Uptime()-began)
	resp := &adminv1.ClusterStatusResponse{
		TrustDomain: s.cfg.TrustDomain.Name(), Level: s.cfg.State.Level(), FailureTolerance: uint32(tolerance(all)),
		Healthy: len(all) > 0, LevelRisesAt: api.TimeToWire(s.surveyLevels(all).risesAt(s.cfg.State.Level())),
	}
	agreed := agreedIndex(all)
	for _, h := range all {
		info, err := peers.ParseMemberInfo(h.Info)
		if err != nil {
			s.cfg.Log.Warn("a member sent a malformed status", "member", h.ID, "error", err)
		}
		m := &adminv1.ClusterStatusResponse_Member{
			Id: h.ID, Address: h.Address, Voter: h.Voter, Leader: h.Leader, AppliedIndex: h.Applied,
			Lag:     agreed - min(agreed, h.Applied),
			Version: info.Version, DiskFree: info.DiskFree, DiskTotal: info.DiskTotal,
			Issuing: info.Issuing, NotIssuingBecause: info.NotIssuingBecause, StartedAt: api.TimeToWire(info.StartedAt),
		}
		if h.Reachable {
			m.Level, m.HoldsLevel = info.Level, !info.HoldsLevelSince.IsZero()
		} else {
			m.Lag = 0 // not known
		}
		if h.Reachable && len(h.Info) > 0 { // an answer without an info has no contact time
			m.LastContact = durationpb.New(h.LastContact)
		}
		// a wrong clock may be why it does not issue
		if m.UnhealthyBecause = s.cfg.Clock.ExplainWrongClock(&clocks, h.ID); m.UnhealthyBecause == "" {
			m.UnhealthyBecause = unhealthy(h, info, m.Lag)
		}
		m.Healthy = m.UnhealthyBecause == ""
		resp.Healthy = resp.Healthy && m.Healthy
		if h.Leader {
			resp.LeaderId = h.ID
		}
		resp.Members = append(resp.Members, m)
	}
	resp.Healthy = resp.Healthy && resp.LeaderId != ""
	return resp, nil
}

// agreedIndex returns the leader's commit index or, without a leader, the highest one.
func agreedIndex(all []peers.MemberHealth) uint64 {
	var most uint64
	for _, h := range all {
		if h.Leader && h.Commit > 0 {
			return h.Commit
		}
		most = max(most, h.Commit)
	}
	return most
}

// unhealthy describes why a member needs attention; empty: it does not.
func unhealthy(h peers.MemberHealth, info peers.MemberInfo, lag uint64) string {
	known := len(h.Info) > 0
	switch {
	case !h.Reachable && h.Problem == "":
		return "the member cannot be reached"
	case !h.Reachable:
		return "the member cannot be reached: " + rpc.ShortText(h.Problem)
	case h.Problem != "":
		return rpc.ShortText(h.Problem)
	case info.Disputed != "":
		return info.Disputed
	case known && !info.Issuing:
		return "the member is not issuing SVIDs: " + info.NotIssuingBecause
	case h.Impaired != "":
		return "the member cannot be the leader: " + rpc.ShortText(h.Impaired)
	case known && !h.Leader && h.LastContact > maxSilence:
		return fmt.Sprintf("the member has not heard from a leader for %v", h.LastContact.Round(time.Second))
	case lag > maxLag:
		return fmt.Sprintf("the member is %d log entries behind", lag)
	case !h.Voter:
		return "the member is not a voter yet. It is promoted once it has caught up and is stable"
	case info.DiskTotal > 0 && info.DiskFree < minDisk:
		return fmt.Sprintf("the member's disk has only %d MiB free (the minimum is %d MiB)",
			info.DiskFree>>20, minDisk>>20)
	}
	return ""
}

// tolerance returns how many more voters may fail without loss of the quorum.
func tolerance(all []peers.MemberHealth) int {
	voters, up := 0, 0
	for _, h := range all {
		if h.Voter {
			voters++
			if h.CanCommit() {
				up++
			}
		}
	}
	return max(0, up-peers.Quorum(voters))
}

// RemoveMember takes a member out of the cluster for good.
func (s *Service) RemoveMember(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	target, err := s.prepareRemoval(ctx, req.Name)
	if err != nil {
		return nil, err
	}
	// The member list for agents changes second, so that a refused removal changes nothing. The leader cleans up after
	// a crash in between. A member that removes itself must change the list first, because it gets no updates
	// afterwards.
	self := target.ID == s.cfg.MemberID
	if self {
		if err := s.forgetMember(ctx, target.ID); err != nil {
			return nil, fmt.Errorf("removing member %q: %w", req.Name, err)
		}
	}
	if err := s.cfg.Cluster.RemoveMember(ctx, target.ID); err != nil {
		return nil, fmt.Errorf("removing member %q: %w", req.Name, err)
	}
	if !self {
		if err := s.forgetMember(ctx, target.ID); err != nil {
			s.cfg.Log.Warn("cannot tell the agents that a member was removed; the leader will do so later",
				"member", target.ID, "error", err)
		}
	}
	s.cfg.Log.Info("member removed", "member", target.ID, "address", target.Address)
	return &adminv1.Empty{}, nil
}

// PlanRemovalOfDead checks that the caller may remove a member which does not answer, and changes nothing. The function
// that it returns removes the member, with the audit records of a removal of its own.
func (s *Service) PlanRemovalOfDead(ctx context.Context, id string) (remove func() error, _ error) {
	const method = adminv1.Admin_RemoveMember_FullMethodName
	req := &adminv1.NameRequest{Name: id}
	if _, err := s.cfg.RPC.ScopesOfPart(ctx, method, req); err != nil {
		return nil, err
	}
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return nil, fmt.Errorf("replacing member %q: getting the members' status: %w", id, err)
	}
	if slices.ContainsFunc(all, func(h peers.MemberHealth) bool { return h.ID == id && h.Reachable }) {
		return nil, fmt.Errorf("%w: member %s still answers, so it was not replaced. If you do want to replace it, "+
			"stop it first", identity.ErrPrecondition, id)
	}
	if _, err := checkRemovable(all, id); err != nil {
		return nil, fmt.Errorf("replacing member %q: %w", id, err)
	}

	return func() error {
		event := s.cfg.RPC.EventOfPart(ctx, method, req)
		if err := s.cfg.RPC.Record(ctx, event); err != nil {
			return err
		}
		if _, err := s.RemoveMember(ctx, req); err != nil {
			s.cfg.RPC.RecordFailure(event, err)
			return err
		}
		event.Outcome = audit.OK
		// It is too late to refuse, and the attempt is on record.
		_ = s.cfg.RPC.Record(context.WithoutCancel(ctx), event)
		return nil
	}, nil
}

// prepareRemoval checks that a member can be removed now, and transfers leadership away from it.
func (s *Service) prepareRemoval(ctx context.Context, name string) (*peers.MemberHealth, error) {
	// The barrier ensures that there is a leader and that this member knows the latest membership.
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return nil, fmt.Errorf("removing member %q: %w", name, err)
	}
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return nil, fmt.Errorf("removing member %q: getting the members' status: %w", name, err)
	}
	target, err := checkRemovable(all, name)
	if err != nil {
		return nil, fmt.Errorf("removing member %q: %w", name, err)
	}
	if target.Leader { // an orderly handover avoids an election
		if err := s.cfg.Cluster.TransferLeader(ctx, ""); err != nil {
			return nil, fmt.Errorf("cannot remove member %q, because it is the leader and the leadership transfer "+
				"failed: %w", name, err)
		}
	}
	return target, nil
}

// Leave removes this member from the cluster before it stops for good, with the audit records of an operator's removal.
// It leaves the member list to the leader, because the leader must remember that this member's ledger is lost.
func (s *Service) Leave(ctx context.Context) error { return s.Release(ctx, s.cfg.MemberID) }

// Release is Leave for another member that will not come back and cannot do it itself.
func (s *Service) Release(ctx context.Context, id string) error {
	req := &adminv1.NameRequest{Name: id}
	return s.cfg.RPC.AsSelf(ctx, adminv1.Admin_RemoveMember_FullMethodName, req,
		func(ctx context.Context) (any, error) {
			if _, err := s.prepareRemoval(ctx, req.Name); err != nil {
				return nil, err
			}
			return &adminv1.Empty{}, s.cfg.Cluster.RemoveMember(ctx, req.Name)
		})
}

func (s *Service) forgetMember(ctx context.Context, id string) error {
	// Only the removed member knew what it signed for callers other than agents. This member now reports that as
	// unknown.
	if err := s.cfg.Ledger.MarkUnknown(s.cfg.Now()); err != nil {
		return fmt.Errorf("cannot finish removing the member, because this member cannot update its record of "+
			"unexpired SVIDs: %w", err)
	}
	err := s.cfg.State.RemoveMember(ctx, id, s.cfg.Now())
	if err != nil && !errors.Is(err, identity.ErrNotFound) {
		return err
	}
	return nil
}

// checkRemovable refuses a removal that would cost the quorum.
func checkRemovable(all []peers.MemberHealth, id string) (*peers.MemberHealth, error) {
	i := slices.IndexFunc(all, func(h peers.MemberHealth) bool { return h.ID == id })
	if i < 0 {
		return nil, fmt.Errorf("%w: no member has this name. The members are %s",
			identity.ErrNotFound, memberNames(all))
	}
	if !all[i].Voter {
		return &all[i], nil
	}
	var rest []peers.MemberHealth
	for _, h := range all {
		if h.Voter && h.ID != id {
			rest = append(rest, h)
		}
	}
	if len(rest) == 0 {
		return nil, fmt.Errorf("%w: the last voting member cannot be removed. Add another member first",
			identity.ErrPrecondition)
	}
	up, why := 0, []string(nil)
	for _, h := range rest {
		if h.CanCommit() {
			up++
		} else {
			why = append(why, h.ID)
		}
	}
	if need := peers.Quorum(len(rest)); up < need {
		return nil, fmt.Errorf("%w: the cluster would lose its quorum (%s left, %d needed, %d available). %s cannot "+
			"be reached or cannot commit. Start or remove those members first. If they are permanently lost, see "+
			"\"countersign cluster recover --help\"",
			identity.ErrPrecondition, prose.Count(len(rest), "voting member", "voting members"), need, up,
			strings.Join(why, ", "))
	}
	return &all[i], nil
}

func memberNames(all []peers.MemberHealth) string {
	names := make([]string, len(all))
	for i, h := range all {
		names[i] = h.ID
	}
	return strings.Join(names, ", ")
}

// TransferLeader lets another member lead: the named one, or whoever is most up to date.
func (s *Service) TransferLeader(ctx context.Context, req *adminv1.NameRequest) (*adminv1.Empty, error) {
	members := s.cfg.Cluster.Members()
	if req.Name != "" {
		i := slices.IndexFunc(members, func(m peers.MemberStatus) bool { return m.ID == req.Name })
		switch {
		case i < 0:
			names := make([]string, len(members))
			for i, m := range members {
				names[i] = m.ID
			}
			return nil, fmt.Errorf("%w: there is no member %q. The members are %s",
				identity.ErrNotFound, req.Name, strings.Join(names, ", "))
		case !members[i].Voter:
			return nil, fmt.Errorf("%w: member %q is not a voter yet, so it cannot become the leader",
				identity.ErrPrecondition, req.Name)
		case members[i].Leader:
			return &adminv1.Empty{}, nil
		}
	} else if others := slices.DeleteFunc(slices.Clone(members),
		func(m peers.MemberStatus) bool { return !m.Voter || m.Leader }); len(others) == 0 {
		return nil, fmt.Errorf("%w: there is no other voting member to transfer leadership to",
			identity.ErrPrecondition)
	}
	if err := s.cfg.Cluster.TransferLeader(ctx, req.Name); err != nil {
		return nil, fmt.Errorf("transferring leadership: %w", err)
	}
	s.cfg.Log.Info("leadership transferred", "to", req.Name)
	return &adminv1.Empty{}, nil
}
