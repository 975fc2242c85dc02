package access

import (
	"context"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
)

// This file makes principals of the callers of package rpc. Package authn judges them, and nothing here does.

// Credentials returns the Checker behind this Service, for the doors that are outside package rpc.
func (s *Service) Credentials() *authn.Checker { return s.credentials }

func (s *Service) principalOf(c rpc.Caller) authn.Principal {
	if c.Chain == nil || len(*c.Chain) == 0 {
		return authn.Principal{ID: c.ID, Issued: c.Issued, Expires: c.Expires}
	}
	p := c.Principal()
	p.Authority = c.Authority(s.cfg.State.Authorities, s.cfg.Now())
	p.Issued, p.Expires = c.Issued, c.ServedUntil()
	return p
}

// Admit decides whether the caller's credential counts at the door. It may wait for the leader.
func (s *Service) Admit(ctx context.Context, c rpc.Caller, door authn.Door) (authn.Verdict, error) {
	var p authn.Principal
	if door != authn.Open { // a stranger's chain is not worth verifying there
		p = s.principalOf(c)
	}
	return s.credentials.Confirm(ctx, p, door)
}

func (s *Service) check(c rpc.Caller, door authn.Door) (authn.Verdict, error) {
	return s.credentials.Check(s.principalOf(c), door)
}

// RoleOf is the role that a remote admin's SVID gives now, by an entry, a role binding or this member's configuration;
// empty: none. For an admin with a role in a scope, it names all roles and includes none: see authn.Verdict.Roles.
func (s *Service) RoleOf(c rpc.Caller) identity.AdminRole {
	v, _ := s.check(c, authn.AdminRead)
	return v.Roles()
}

// HasSecurity reports whether an admin has every role.
func (s *Service) HasSecurity(c rpc.Caller) bool {
	return c.Kind == rpc.Local || c.Kind == rpc.Remote && s.RoleOf(c).Includes(identity.AdminSecurity)
}

// LiveAgent returns a connected agent's record. The SVID must be valid and issued by this cluster, the agent neither
// banned nor evicted, and its service account still allowed.
func (s *Service) LiveAgent(c rpc.Caller) (*identity.Agent, error) {
	v, err := s.check(c, authn.Agent)
	return v.Agent, err
}

// CheckAgent refuses a recorded agent that is banned, shares a machine with a banned agent, has a service account that
// its kube cluster no longer allows, or rests on an identity provider that has changed.
func (s *Service) CheckAgent(a *identity.Agent) error { return s.credentials.CheckAgent(a) }

// CheckServed returns why the agent or agentless pod with this session name is no longer served, or nil.
func (s *Service) CheckServed(id string) error {
	if IsPodID(id) {
		return s.CheckPod(id)
	}
	return s.checkEvidence(identity.Selector("agent:id:" + id))
}

func (s *Service) checkEvidence(sel ...identity.Selector) error {
	_, err := s.credentials.Check(authn.FromEvidence(sel), authn.Evidence)
	return err
}

// ListedMember returns the caller's name if it is on the member list in this member's own state.
func (s *Service) ListedMember(c rpc.Caller) (string, error) {
	if _, err := s.check(c, authn.MemberAlone); err != nil {
		return "", err
	}
	return authn.MemberName(c.ID), nil
}
