package federations

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

// statesWait is how long a listing waits for the leader's refresh status before it omits that.
const statesWait = 2 * time.Second

func (s *Service) checkLeaderCall() error {
	if !s.cfg.Federation.enabled() {
		return errNoFederation
	}
	if _, self, err := s.leader(); err != nil || !self {
		return fmt.Errorf("%w: this member is not the leader", identity.ErrUnavailable)
	}
	return nil
}

// State returns the refresh status of all relationships to another member.
func (s *Service) State(_ context.Context, _ *memberv1.RefreshStateRequest) (*memberv1.RefreshStateResponse, error) {
	if err := s.checkLeaderCall(); err != nil {
		return nil, err
	}
	resp := &memberv1.RefreshStateResponse{}
	for _, f := range s.cfg.State.Federations() {
		st, ok := s.cfg.Federation.Refresher.Status(f.TrustDomain)
		if !ok {
			continue
		}
		resp.Relationships = append(resp.Relationships, &memberv1.RefreshStateResponse_Relationship{
			TrustDomain: f.TrustDomain, LastAttempt: api.TimeToWire(st.LastAttempt),
			LastSuccess: api.TimeToWire(st.LastSuccess), NextRefresh: api.TimeToWire(st.NextRefresh),
			Failures: uint32(st.Failures), LastError: st.LastError, Warning: st.Warning,
		})
	}
	return resp, nil
}

// Refresh asks one partner now.
func (s *Service) Refresh(ctx context.Context, req *memberv1.RefreshRequest) (*memberv1.RefreshStateResponse, error) {
	if err := s.checkLeaderCall(); err != nil {
		return nil, err
	}
	f := &s.cfg.Federation
	if err := f.Refresher.Refresh(ctx, req.TrustDomain, s.cfg.State.Federations, s.StoreBundle); err != nil {
		return nil, err
	}
	return &memberv1.RefreshStateResponse{}, nil
}

// askLeader calls the leader, which must be another member.
func (s *Service) askLeader(ctx context.Context, m peers.MemberStatus, f func(memberv1.RefreshingClient) error) error {
	conn, err := s.cfg.Federation.DialMember(ctx, identity.Member{ID: m.ID, Address: m.Address})
	if err != nil {
		return fmt.Errorf("%w: connecting to member %s: %w", identity.ErrUnavailable, m.ID, err)
	}
	defer conn.Close()
	return api.FromStatus(f(memberv1.NewRefreshingClient(conn)))
}

// ownStates returns the refresh status by trust domain. It is empty unless this member leads, because only the leader
// fetches.
func (s *Service) ownStates() map[string]*adminv1.RefreshStatus {
	out := map[string]*adminv1.RefreshStatus{}
	if _, self, err := s.leader(); err != nil || !self || !s.cfg.Federation.enabled() {
		return out
	}
	for _, f := range s.cfg.State.Federations() {
		if st, ok := s.cfg.Federation.Refresher.Status(f.TrustDomain); ok {
			out[f.TrustDomain] = &adminv1.RefreshStatus{
				LastAttempt: api.TimeToWire(st.LastAttempt), LastSuccess: api.TimeToWire(st.LastSuccess),
				NextRefresh: api.TimeToWire(st.NextRefresh),
				Failures:    uint32(st.Failures),
				LastError:   st.LastError,
				Warning:     st.Warning,
			}
		}
	}
	return out
}

// Unread counts the trust domains whose bundle the leader could not read the last time; 0 on other members.
func (s *Service) Unread() int {
	n := 0
	for _, st := range s.ownStates() {
		if st.Failures > 0 {
			n++
		}
	}
	return n
}

// longUnread describes the partners whose refresh failed repeatedly. Once they rotate their keys, their SVIDs are
// rejected here.
func longUnread(states map[string]*adminv1.RefreshStatus) (out []string) {
	for _, td := range slices.Sorted(maps.Keys(states)) {
		if st := states[td]; st.Failures >= ToleratedFailures {
			out = append(out,
				fmt.Sprintf("federation with %s: %s. For details, run: `countersign federation show %s`",
					td, unreadable(st), td))
		}
	}
	return out
}

// refreshStates returns the leader's refresh status by trust domain.
func (s *Service) refreshStates(ctx context.Context) (map[string]*adminv1.RefreshStatus, error) {
	out := map[string]*adminv1.RefreshStatus{}
	m, self, err := s.leader()
	if err != nil {
		return nil, err
	}
	if self {
		return s.ownStates(), nil
	}
	ctx, cancel := context.WithTimeout(ctx, statesWait)
	defer cancel()
	err = s.askLeader(ctx, m, func(c memberv1.RefreshingClient) error {
		resp, err := c.State(ctx, &memberv1.RefreshStateRequest{})
		for _, r := range resp.GetRelationships() {
			out[r.TrustDomain] = &adminv1.RefreshStatus{
				LastAttempt: r.LastAttempt, LastSuccess: r.LastSuccess, NextRefresh: r.NextRefresh,
				Failures:  r.Failures,
				LastError: r.LastError, Warning: r.Warning,
			}
		}
		return err
	})
	return out, err
}

// Troubles names the partners that this member, as the leader, has repeatedly failed to read. It does not block.
func (s *Service) Troubles() []string { return longUnread(s.ownStates()) }

// TroublesAtLeader asks the leader for its Troubles, unless this member leads.
func (s *Service) TroublesAtLeader(ctx context.Context) []string {
	if _, self, err := s.leader(); err != nil || self || !s.cfg.Federation.enabled() ||
		len(s.cfg.State.Federations()) == 0 {
		return nil
	}
	states, _ := s.refreshStates(ctx) // countersign check reports a leader that does not answer
	return longUnread(states)
}
