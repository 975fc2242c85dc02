package login

import (
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// Kind returns the kind of role bindings. providers must be those after the change.
func (s *Service) Kind(providers Providers) *write.Kind[identity.RoleBinding] {
	type binding = identity.RoleBinding
	return &write.Kind[binding]{
		Table: "role_bindings", Key: func(b *binding) string { return b.Name },
		Revision: func(r *binding) uint64 { return r.Revision },
		Call: func(old, next *binding) (string, any) {
			if next == nil {
				return adminv1.Roles_DeleteRoleBinding_FullMethodName, &adminv1.DeleteRoleBindingRequest{Name: old.Name}
			}
			return adminv1.Roles_PutRoleBinding_FullMethodName,
				&adminv1.PutRoleBindingRequest{Binding: toWire(next), Replace: old != nil}
		},
		Plan: func(ctx context.Context, r *effects.Report, old, next *binding) (write.Write[binding], error) {
			s.describeChange(ctx, r, old, next)
			if next == nil {
				return write.ByKey[binding](s.cfg.Store.DeleteRoleBinding, old.Name), nil
			}
			effects.Examine(r, old, next, func(b *binding) { examine(r, providers, b) })
			return func(ctx context.Context) (binding, error) {
				return s.cfg.Store.PutRoleBinding(ctx, *next, old != nil)
			}, identity.CheckRoleBinding(next)
		},
	}
}

func (s *Service) describeChange(ctx context.Context, r *effects.Report, old, next *identity.RoleBinding) {
	samePeople := old != nil && next != nil && old.Provider == next.Provider && Whom(old) == Whom(next)
	if samePeople && old.Power() == next.Power() {
		return
	}
	if old != nil {
		r.Lose("%s of provider %s no longer gets the role %s from this binding", Whom(old), old.Provider, old.Power())
		if own := s.ownBinding(ctx); own != nil && own.Name == old.Name && !samePeople {
			r.Warn(warning.OwnRoleLost, "this change ends your own session, which depends on this role binding. If "+
				"none of your other groups has a role, use the admin socket on a member")
		}
	}
	if next != nil {
		r.Gain("%s of provider %s has the role %s", Whom(next), next.Provider, next.Power())
	}
	if old != nil && next != nil && !old.Power().Includes(next.Power()) {
		r.Warn(warning.RoleRaised, "this change raises the role from %s to %s", old.Power(), next.Power())
	}
}

// examine warns if a binding can give nobody a role.
func examine(r *effects.Report, providers Providers, b *identity.RoleBinding) {
	if p, ok := providers.Provider(b.Provider); !ok || p.Login == nil {
		r.Warn(warning.NoLogin, "role binding %s has no effect until provider %s is set up for logins with "+
			"\"countersign idp add NAME --client-id\"", b.Name, b.Provider)
	}
}
