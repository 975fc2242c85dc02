package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

// UpdateMemberList makes the member list, from which agents learn addresses, match the consensus group. It adds the
// first member and members whose admission was interrupted, updates addresses, and drops removed members.
func (s *Service) UpdateMemberList(ctx context.Context) error {
	var errs []error
	known := map[string]string{}
	for _, m := range s.cfg.State.Members() {
		known[m.ID] = m.Address
	}
	for _, m := range s.cfg.Cluster.Members() {
		if known[m.ID] == m.Address {
			continue
		}
		if err := s.cfg.State.PutMember(ctx, identity.Member{ID: m.ID, Address: m.Address}); err != nil {
			errs = append(errs, fmt.Errorf("registering member %s: %w", m.ID, err))
		}
	}
	// Read the group after the list, because a new member enters the group first.
	members := s.cfg.Cluster.Members()
	for id := range known {
		if len(members) == 0 || slices.ContainsFunc(members, func(m peers.MemberStatus) bool { return m.ID == id }) {
			continue
		}
		if err := s.forgetMember(ctx, id); err != nil {
			errs = append(errs, fmt.Errorf("deleting the removed member %s from the member list: %w", id, err))
		}
	}
	return errors.Join(errs...)
}
