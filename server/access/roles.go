package access

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// This file decides which role a request needs, and who may be given an admin's ID. rpc/calls.go has the role of each
// method, and touches.go declares what its request touches.

// IsAdmin reports whether an identity has any role now, for ListenConfig.Admin.
func (s *Service) IsAdmin(id spiffeid.ID) bool {
	return s.cfg.AdminRoles[id] != "" || s.roleBeyond(id, "") != ""
}

// roleBeyond returns the highest role that entries give to an identity now, of those that have does not include.
func (s *Service) roleBeyond(id spiffeid.ID, have identity.AdminRole) (role identity.AdminRole) {
	now := s.cfg.Now()
	for _, e := range s.cfg.State.AdminEntries(id.String()) {
		if !e.Expired(now) && !have.Includes(e.Power()) {
			role = cmp.Or(role.Higher(e.Power()), e.Power())
		}
	}
	return role
}

// RoleFor returns the role that a message needs beyond its method's, and why. Otherwise an admin who assigns identities
// could take one with a higher role.
func (s *Service) RoleFor(method string, req any) (need identity.AdminRole, why string) {
	declared := declarationOf(method)
	if role := rpc.RowOf(method).Role; declared == nil &&
		(role == identity.AdminReader || role == identity.AdminSecurity) {
		return "", ""
	}
	t, ok := touched{}, false
	if declared != nil {
		t, ok = declared(req)
	}
	if !ok {
		return identity.AdminSecurity, "the call does not declare which records it affects"
	}
	var old *identity.Entry
	if t.entry != "" {
		old, _ = s.cfg.State.Entry(t.entry)
	}
	for _, v := range []verdict{s.powerRole(t, old), s.revocationRole(t), s.guardRole(t, old), s.undoRole(t)} {
		if !v.open {
			return identity.AdminSecurity, v.why()
		}
	}
	if t.liftBan {
		return identity.AdminOperator, "lifting a ban lets the machine obtain its workloads' identities again"
	}
	if t.blocks {
		return identity.AdminOperator, "a block also stops the legitimate workload from getting SVIDs"
	}
	return "", ""
}

// revocationRole reserves a revocation that may cover an admin, and its deletion.
func (s *Service) revocationRole(t touched) verdict {
	if t.lifted != "" {
		if r, ok := s.cfg.State.Revocation(t.lifted); ok {
			if r.Upstream != nil {
				return verdict{reason: upstreamRevocation}
			}
			t.revoked, t.unknown = r.ID, r.ID == ""
		}
	}
	switch id, _ := spiffeid.FromString(t.revoked); {
	case t.unknown || identity.IsPerson(id):
		return verdict{reason: unknownHolder}
	case s.isPrivileged(t.revoked):
		return verdict{reason: privilegedID, subject: t.revoked}
	}
	return unreserved()
}

// powerRole reserves a request that could give or take the privileges of an admin or a downstream cluster. old is the
// stored entry that it touches, or nil.
func (s *Service) powerRole(t touched, old *identity.Entry) verdict {
	if old != nil && old.Powerful() || t.next.GetAdmin() || t.next.GetAdminRole() != "" || t.next.GetDownstream() {
		return verdict{reason: privilegedEntry}
	}
	ids := []string{t.id, t.next.GetSpiffeId()}
	if old != nil {
		ids = append(ids, old.SPIFFEID)
	}
	if i := slices.IndexFunc(ids, s.isPrivileged); i >= 0 {
		return verdict{reason: privilegedID, subject: ids[i]}
	}
	switch {
	case t.member:
		return verdict{reason: memberToken}
	case len(t.next.GetJwtClaims()) > 0:
		return verdict{reason: customClaims}
	case s.isInstance(t.evicted):
		return verdict{reason: instanceEvicted}
	}
	return unreserved()
}

// isInstance reports whether only its recorded key separates an agent from the other processes of a cloud instance. It
// goes by the kind, because a ban's tombstone has no provider.
func (s *Service) isInstance(agent string) bool {
	a, ok := s.cfg.State.Agent(agent)
	return ok && node.IsCloud(a.Kind)
}

// isPrivileged reports whether the ID is an admin's or a downstream cluster's. An expired entry counts until it is
// swept.
func (s *Service) isPrivileged(raw string) bool {
	id, err := spiffeid.FromString(raw)
	if err != nil {
		// a template, which cannot give such an ID (see CheckGrant), or an invalid ID, which is refused later
		return false
	}
	if s.cfg.AdminRoles[id] != "" || len(s.cfg.State.AdminEntries(id.String())) > 0 {
		return true
	}
	_, ok := s.cfg.State.Downstream(id.String())
	return ok
}

// CheckGrant refuses to give an admin's ID by a template or by an entry with a lower role. It also refuses an entry
// whose selectors are too loose for its power, except for kube clusters and agents that predate this rule.
func (s *Service) CheckGrant(e *identity.Entry, id spiffeid.ID, sel []identity.Selector) error {
	if role := s.roleBeyond(id, e.Power()); role != "" {
		return fmt.Errorf("%w: %s is the ID of an admin (%s), but this entry lacks that admin role. Use a different "+
			"SPIFFE ID, or an entry with that role",
			identity.ErrDenied, id, role)
	}
	if s.cfg.AdminRoles[id] != "" && identity.ByController(e.ManagedBy) {
		return fmt.Errorf("%w: %s is an admin (listed in this member's admin.ids), so an entry managed by %s cannot "+
			"issue it. Create the entry with \"countersign entry create\" instead",
			identity.ErrDenied, id, e.ManagedBy)
	}
	if s.cfg.AdminRoles[id] != "" && e.SPIFFEID != id.String() {
		return fmt.Errorf(
			"%w: an entry with an ID template cannot issue the admin ID %s (listed in admin.ids). Use an entry with "+
				"that exact ID",
			identity.ErrDenied, id)
	}
	if e.Powerful() || s.cfg.AdminRoles[id] != "" {
		if why := s.loose(e); why != "" && e.NamesProvider() {
			return fmt.Errorf("%w: the entry cannot issue the admin ID %s, because %s",
				identity.ErrDenied, id, why)
		} else if why != "" && !s.predatesLevel3(sel) {
			return fmt.Errorf("%w: the entry cannot issue the privileged ID %s, because %s. For details, run: "+
				"`countersign check`",
				identity.ErrDenied, id, why)
		}
	}
	return s.checkGuardedGrant(e, id.String())
}

// predatesLevel3 reports whether a workload's kube cluster keys or agent were recorded before level 3. An x509pop agent
// always counts: operators cannot create one, and each renewed certificate makes a new agent for the same machine.
func (s *Service) predatesLevel3(sel []identity.Selector) bool {
	cluster, id := identity.KubeClusterOf(sel), ""
	for _, x := range sel {
		if x.Name() == "agent:id" {
			id = x.Value()
		}
	}
	if cluster == "" {
		a, ok := s.cfg.State.Agent(id)
		if !ok || a.Kind != node.KindKube {
			return ok && (!a.Later || a.Kind == node.KindX509Pop)
		}
		cluster = a.KubeCluster // that cluster attested the agent
	}
	k, ok := s.cfg.State.KubeCluster(cluster)
	return ok && !k.Later
}

// CheckAdminSelectors refuses an entry for a configured admin's ID, or for a guarded one, if its selectors are too
// loose. old is the replaced entry, or nil.
func (s *Service) CheckAdminSelectors(old, e *identity.Entry) error {
	if err := s.checkGuardedEntry(e); err != nil {
		return err
	}
	if why := s.loose(e); why != "" && e.Powerful() && e.NamesProvider() {
		return fmt.Errorf("%w: the entry grants an admin role, but %s", identity.ErrInvalid, why)
	}
	id, err := spiffeid.FromString(e.SPIFFEID)
	if err != nil || s.cfg.AdminRoles[id] == "" || old != nil && !e.Extends(old) {
		return nil
	}
	if why := s.loose(e); why != "" {
		return fmt.Errorf("%w: the entry's selectors are too broad. %s is an admin (listed in this member's "+
			"admin.ids), but %s",
			identity.ErrInvalid, id, why)
	}
	return nil
}

// checkAdmins requires workload IDs and known roles.
func (c *Config) checkAdmins() error {
	for id, role := range c.AdminRoles {
		if _, err := identity.ParseWorkloadID(c.TrustDomain, id.String()); err != nil {
			return fmt.Errorf("invalid ID in admin.ids: %w", err)
		}
		if _, err := identity.ParseAdminRole(string(role)); err != nil {
			return fmt.Errorf("admin %s: %w", id, err)
		}
	}
	return nil
}
