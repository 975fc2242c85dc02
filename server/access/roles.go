package access

import (
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// This file decides what a remote admin may do. Each call looks up the role by SPIFFE ID in this member's current
// state, so deleting an entry ends the role even while SVIDs are valid. rpc/calls.go says which role a method needs;
// RoleFor says which messages need more.

// RoleOf is the role that a remote admin's SVID gives now, by an entry, a role binding or this member's configuration;
// empty: none.
func (s *Service) RoleOf(c rpc.Caller) identity.AdminRole {
	role, now := s.cfg.AdminRoles[c.ID], s.cfg.Now()
	for _, e := range s.cfg.State.AdminEntries(c.ID.String()) {
		if !e.Expired(now) && e.Empowers(c.Issued.Add(rpc.Backdate)) {
			role = role.Higher(e.Power())
		}
	}
	if identity.IsPerson(c.ID) && s.cfg.BindingOf != nil {
		if b := s.cfg.BindingOf(c); b != nil {
			role = b.Role
		}
	}
	// The upstream's roots are in the bundle, so any other CA under them could sign an admin's name.
	if role != "" && (!s.issuedHere(c) || s.CheckOrigin(c) != nil || ByACME(c)) {
		return ""
	}
	return role
}

// IsAdmin reports whether an identity has any role now, for ListenConfig.Admin.
func (s *Service) IsAdmin(id spiffeid.ID) bool {
	return s.cfg.AdminRoles[id] != "" || s.roleByEntries(id) != ""
}

// roleByEntries is the role that entries give to an identity now.
func (s *Service) roleByEntries(id spiffeid.ID) (role identity.AdminRole) {
	now := s.cfg.Now()
	for _, e := range s.cfg.State.AdminEntries(id.String()) {
		if !e.Expired(now) {
			role = role.Higher(e.Power())
		}
	}
	return role
}

// CheckAdmin refuses a remote admin whose SVID does not give the needed role.
func (s *Service) CheckAdmin(who rpc.Caller, method string, need identity.AdminRole) error {
	if now := s.cfg.Now(); !now.Before(who.Expires) {
		return fmt.Errorf(
			"%w: the SVID that this connection was made with expired at %s: connect anew with a renewed one",
			identity.RefusedSVIDExpired, who.Expires.UTC().Format(time.RFC3339))
	}
	// A partitioned member may have missed the removal of an admin.
	if stale := s.cfg.Cluster.Staleness(); stale > s.cfg.MaxStaleness {
		return fmt.Errorf("%w: this member has not heard from a leader for longer than max_staleness (%v), "+
			"so it cannot tell who is an admin: ask another member, or this one by its admin socket",
			identity.RefusedStale, s.cfg.MaxStaleness)
	}
	have := s.RoleOf(who)
	if have == "" && s.IsAdmin(who.ID) {
		if err := s.CheckOrigin(who); err != nil {
			return err
		}
	}
	switch {
	case have == "" && identity.IsPerson(who.ID):
		return fmt.Errorf("%w: the session of %s has ended, because its role binding, provider or authority was "+
			"removed or changed: run countersign login", identity.RefusedNoRole, who.ID)
	case have == "" && s.IsAdmin(who.ID) && !s.issuedHere(who):
		return fmt.Errorf("%w: the certificate of %s was not issued by a member of this cluster under an authority "+
			"that it vouches for", identity.ErrDenied, who.ID)
	case have == "" && ByACME(who):
		return fmt.Errorf("%w: the certificate of %s was ordered by ACME, and such a certificate gives no role",
			identity.RefusedNoRole, who.ID)
	case have == "" && len(s.pendingOf(who.ID)) > 0:
		return fmt.Errorf("%w: the entry that makes an admin of %s %s",
			identity.RefusedNoRole, who.ID, ExplainPending(s.pendingOf(who.ID)[0]))
	case have == "" && s.roleByEntries(who.ID) != "":
		return fmt.Errorf(
			"%w: the SVID that this connection was made with is of %s, from before %s was made an admin: get a new one",
			identity.RefusedNoRole, who.Issued.Add(rpc.Backdate).UTC().Format(time.RFC3339), who.ID)
	case have == "":
		return fmt.Errorf("%w: %s is no admin: no entry gives it a role (countersign entry create --admin-role ... "+
			"--id %s), nor does admin.ids of this member", identity.RefusedNoRole, who.ID, who.ID)
	case !have.Includes(need):
		return fmt.Errorf("%w: %s needs the role %s, and %s has the role %s",
			identity.RefusedNoRole, method, need, who.ID, have)
	}
	return nil
}

// RoleFor returns the role that a message needs beyond its method's, and why. Otherwise an admin who assigns identities
// could take one with a higher role.
func (s *Service) RoleFor(method string, req any) (need identity.AdminRole, why string) {
	switch r := req.(type) {
	case *adminv1.CreateTokenRequest:
		if r.Purpose != identity.JoinAgent {
			return identity.AdminSecurity, "the token admits a member, which can open the seal"
		}
	case *adminv1.Entry:
		if r.Admin || r.AdminRole != "" || r.Downstream {
			return identity.AdminSecurity, "the entry makes an admin, or an authority"
		}
		if s.isPrivileged(r.SpiffeId) {
			return identity.AdminSecurity, r.SpiffeId + " is the ID of an admin, or of a cluster below"
		}
		if e, ok := s.cfg.State.Entry(r.Id); ok && e.Powerful() {
			return identity.AdminSecurity, "the entry makes an admin, or an authority"
		}
		if len(r.JwtClaims) > 0 {
			return identity.AdminSecurity, "the entry has JWT claims, by which a verifier may grant anything"
		}
	case *adminv1.NameRequest: // for any method: no entry ID equals the name of a kube cluster, agent or member
		if e, ok := s.cfg.State.Entry(r.Name); ok && e.Powerful() {
			return identity.AdminSecurity, "the entry makes an admin, or an authority"
		}
		if s.evictsInstance(method, r.Name) {
			return identity.AdminSecurity, "after the eviction, any process of the cloud instance can become its agent"
		}
	case *adminv1.MintX509Request:
		if s.isPrivileged(r.SpiffeId) {
			return identity.AdminSecurity, r.SpiffeId + " is the ID of an admin, or of a cluster below"
		}
	case *adminv1.MintJWTRequest:
		if s.isPrivileged(r.SpiffeId) {
			return identity.AdminSecurity, r.SpiffeId + " is the ID of an admin, or of a cluster below"
		}
	}
	// GetEntry has the message of DeleteEntry, and shows no more than ListEntries.
	if why := s.secretRole(req); why != "" && method != adminv1.Admin_GetEntry_FullMethodName {
		return identity.AdminSecurity, why
	}
	if r, ok := req.(*adminv1.NameRequest); ok && r.Banned {
		return identity.AdminOperator, "the end of a ban lets a machine obtain its workloads' identities again"
	}
	return "", ""
}

// evictsInstance reports whether a call would delete the key that separates a cloud instance's agent from its other
// processes. It goes by the kind, because a ban's tombstone has no provider.
func (s *Service) evictsInstance(method, agent string) bool {
	if method != adminv1.Admin_EvictAgent_FullMethodName && method != adminv1.Preview_EvictAgent_FullMethodName {
		return false
	}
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
	if role := s.roleByEntries(id); role != "" && !e.Power().Includes(role) {
		return fmt.Errorf("%w: %s is the ID of an admin (%s), which only an admin entry of that role gives",
			identity.ErrDenied, id, role)
	}
	if s.cfg.AdminRoles[id] != "" && s.byController(e) {
		return fmt.Errorf("%w: %s is in admin.ids of this member, and no managed entry (%s) gives it",
			identity.ErrDenied, id, e.ManagedBy)
	}
	if s.cfg.AdminRoles[id] != "" && e.SPIFFEID != id.String() {
		return fmt.Errorf(
			"%w: %s is in admin.ids of this member: only an entry that spells it out gives it, and no template",
			identity.ErrDenied, id)
	}
	if e.Powerful() || s.cfg.AdminRoles[id] != "" {
		if why := s.loose(e); why != "" && e.NamesProvider() {
			return fmt.Errorf("%w: %s is the ID of an admin, and the entry does not give it: %s",
				identity.ErrDenied, id, why)
		} else if why != "" && !s.predatesLevel3(sel) {
			return fmt.Errorf("%w: %s is the ID of an admin, or of a cluster below, and %s; such an entry counts "+
				"only for kube clusters and agents that were there before this was refused (countersign check)",
				identity.ErrDenied, id, why)
		}
	}
	return s.checkGuardedGrant(e, id.String())
}

// byController is identity.ByController. Below level 4, older members take every manager for a controller.
func (s *Service) byController(e *identity.Entry) bool {
	return identity.ByController(e.ManagedBy) || e.ManagedBy != "" && s.cfg.State.Level() < peers.LevelApply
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
		return fmt.Errorf("%w: the entry makes an admin, and %s", identity.ErrInvalid, why)
	}
	id, err := spiffeid.FromString(e.SPIFFEID)
	if err != nil || s.cfg.AdminRoles[id] == "" || old != nil && !e.Extends(old) {
		return nil
	}
	if why := s.loose(e); why != "" {
		return fmt.Errorf("%w: %s is in admin.ids of this member, and %s", identity.ErrInvalid, id, why)
	}
	return nil
}

// checkAdmins requires workload IDs and known roles.
func (c *Config) checkAdmins() error {
	for id, role := range c.AdminRoles {
		if _, err := identity.ParseWorkloadID(c.TrustDomain, id.String()); err != nil {
			return fmt.Errorf("an admin by configuration: %w", err)
		}
		if _, err := identity.ParseAdminRole(string(role)); err != nil {
			return fmt.Errorf("admin %s: %w", id, err)
		}
	}
	return nil
}

func (s *Service) pendingOf(id spiffeid.ID) []*identity.Entry {
	return slices.DeleteFunc(s.cfg.State.PendingPowers(s.cfg.Now()), func(e *identity.Entry) bool {
		return e.SPIFFEID != id.String()
	})
}

// ExplainPending explains why an entry gives no power yet.
func ExplainPending(e *identity.Entry) string {
	return "gives no power yet: a member is away, and may give " + e.SPIFFEID +
		" to who had it before. It begins when all members have heard of it, at the latest at " +
		e.PowerSince.UTC().Format(time.RFC3339) +
		". countersign check names that member; if it is gone for good, countersign cluster remove"
}
