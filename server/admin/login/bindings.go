package login

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// ownBinding returns the binding that the caller's session rests on, or nil.
func (s *Service) ownBinding(ctx context.Context) *identity.RoleBinding {
	if !identity.IsPerson(rpc.CallOf(ctx).ID) {
		return nil
	}
	v, _ := s.cfg.Admit(ctx, authn.AdminRead)
	return v.Binding
}

// PutRoleBinding creates or replaces a role binding.
func (s *Service) PutRoleBinding(ctx context.Context,
	req *adminv1.PutRoleBindingRequest) (*adminv1.RoleBinding, error) {
	in := req.GetBinding()
	role, scope := identity.AdminRole(in.GetRole()).Split()
	next := &identity.RoleBinding{
		Name: in.GetName(), Provider: in.GetProvider(), Group: in.GetGroup(), Role: role, Scope: scope,
		Domain: in.GetDomain(), Email: in.GetEmail(), ManagedBy: in.GetManagedBy(),
	}
	var old *identity.RoleBinding
	var err error
	if req.Replace {
		if old, err = write.Find(ctx, s.cfg.Writes, next.Name, s.binding); err != nil {
			return nil, err
		}
	}
	kept, warnings, err := write.Commit(ctx, s.cfg.Writes, s.Kind(s.cfg.Providers), old, next)
	if err != nil {
		return nil, fmt.Errorf("binding the role: %w", err)
	}
	out := s.describe(&kept)
	for _, w := range warnings {
		if !slices.Contains(out.Warnings, w) {
			out.Warnings = append(out.Warnings, w)
		}
	}
	if kept.ManagedBy != in.GetManagedBy() {
		out.Warnings = append(out.Warnings, "this role binding is managed by "+kept.ManagedBy+", which may undo "+
			"this change")
	}
	return out, nil
}

func (s *Service) binding(name string) (*identity.RoleBinding, bool) {
	for _, b := range s.cfg.Store.RoleBindings() {
		if b.Name == name {
			return &b, true
		}
	}
	return nil, false
}

// ListRoleBindings lists all role bindings by name.
func (s *Service) ListRoleBindings(context.Context,
	*adminv1.ListRoleBindingsRequest) (*adminv1.ListRoleBindingsResponse, error) {
	out := &adminv1.ListRoleBindingsResponse{}
	for _, b := range s.cfg.Store.RoleBindings() {
		out.Bindings = append(out.Bindings, s.describe(&b))
	}
	return out, nil
}

// DeleteRoleBinding removes a role binding, which ends the sessions that rest on it.
func (s *Service) DeleteRoleBinding(ctx context.Context,
	req *adminv1.DeleteRoleBindingRequest) (*adminv1.DeleteRoleBindingResponse, error) {
	out := &adminv1.DeleteRoleBindingResponse{}
	old, err := write.Find(ctx, s.cfg.Writes, req.Name, s.binding)
	if old != nil {
		_, out.Warnings, err = write.Commit(ctx, s.cfg.Writes, s.Kind(s.cfg.Providers), old, nil)
	} else if err == nil {
		err = fmt.Errorf("%w: role binding %.100q. To list the role bindings, run: `countersign role list`",
			identity.ErrNotFound, req.Name)
	}
	if err != nil {
		return nil, fmt.Errorf("removing the role binding: %w", err)
	}
	return out, nil
}

// WhoAmI describes the caller as this member sees it now.
func (s *Service) WhoAmI(ctx context.Context, _ *adminv1.WhoAmIRequest) (*adminv1.WhoAmIResponse, error) {
	who := rpc.CallOf(ctx).Caller
	out := &adminv1.WhoAmIResponse{
		Name: who.Name(), Role: string(identity.AdminSecurity), TrustDomain: s.cfg.TrustDomain.Name(),
		MemberId: s.cfg.MemberID,
	}
	if who.Kind == rpc.Local {
		return out, nil
	}
	v, err := s.cfg.Admit(ctx, authn.AdminRead)
	if err != nil {
		return nil, err
	}
	out.Role, out.ExpiresAt = string(v.Roles()), timestamppb.New(who.Expires)
	if v.Binding != nil {
		out.Binding = toWire(v.Binding)
	}
	return out, nil
}

// describe adds a warning if the binding can give nobody a role.
func (s *Service) describe(b *identity.RoleBinding) *adminv1.RoleBinding {
	var r effects.Report
	examine(&r, s.cfg.Providers, b)
	out := toWire(b)
	out.Warnings = r.Texts()
	if !s.scopeStands(b) {
		out.Warnings = append(out.Warnings, fmt.Sprintf("role binding %s has no effect, because its scope %s was "+
			"deleted. Remove the binding, and add it again if the scope was recreated", b.Name, b.Scope))
	}
	return out
}

func toWire(b *identity.RoleBinding) *adminv1.RoleBinding {
	return &adminv1.RoleBinding{
		Name: b.Name, Provider: b.Provider, Group: b.Group, Role: string(b.Power()), ManagedBy: b.ManagedBy,
		Domain: b.Domain, Email: b.Email, Revision: b.Revision,
	}
}
