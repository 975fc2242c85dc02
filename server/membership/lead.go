package membership

import (
	"context"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/peers"
)

// RegisterMembers makes the member list, from which agents learn addresses, match the consensus group. It adds the
// first member and members whose admission was interrupted, updates addresses, and drops removed members.
func (s *Service) RegisterMembers(ctx context.Context) {
	known := map[string]string{}
	for _, m := range s.cfg.State.Members() {
		known[m.ID] = m.Address
	}
	for _, m := range s.cfg.Cluster.Members() {
		if known[m.ID] == m.Address {
			continue
		}
		if err := s.cfg.State.PutMember(ctx, identity.Member{ID: m.ID, Address: m.Address}); err != nil &&
			ctx.Err() == nil {
			s.cfg.Log.Warn("cannot register a member: trying again", "member", m.ID, "error", err)
		}
	}
	// Read the group after the list, because a new member enters the group first.
	members := s.cfg.Cluster.Members()
	for id := range known {
		if len(members) == 0 || slices.ContainsFunc(members, func(m peers.MemberStatus) bool { return m.ID == id }) {
			continue
		}
		if err := s.forgetMember(ctx, id); err != nil && ctx.Err() == nil {
			s.cfg.Log.Warn("cannot take a removed member off the list: trying again", "member", id, "error", err)
		}
	}
}

// RaiseLevel raises the cluster's level to the highest that all members know. The level never falls, because log
// entries cannot be withdrawn.
func (s *Service) RaiseLevel(ctx context.Context) error {
	if s.cfg.State.Level() >= s.cfg.Level {
		return nil
	}
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return err
	}
	level := s.cfg.Level
	for _, h := range all {
		info, err := peers.ParseMemberInfo(h.Info)
		if err != nil || !h.Reachable {
			return nil // this member's level is unknown
		}
		level = min(level, info.Level)
	}
	// A member that joined during the poll was not asked. Join refuses later ones, because it checks the level twice.
	unasked := func(m peers.MemberStatus) bool {
		return !slices.ContainsFunc(all, func(h peers.MemberHealth) bool { return h.ID == m.ID })
	}
	if level <= s.cfg.State.Level() || slices.ContainsFunc(s.cfg.Cluster.Members(), unasked) {
		return nil
	}
	if err := s.cfg.State.SetLevel(ctx, level); err != nil {
		return err
	}
	s.cfg.Log.Info("every member knows what this version does: older versions can no longer join", "level", level)
	return nil
}
