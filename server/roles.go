package server

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

// This file decides what a remote admin may do. Each call looks up the role by SPIFFE ID in this member's current
// state, so deleting an entry ends the role even while SVIDs are valid. rpc/calls.go says which role a method needs;
// demandOf says which messages need more.

// power is the role that a remote admin's SVID gives now, by an entry or by this member's configuration; empty: none.
func (s *Server) power(c rpc.Caller) identity.AdminRole {
	role, now := s.cfg.AdminRoles[c.ID], s.cfg.Now()
	for _, e := range s.cfg.State.AdminEntries(c.ID.String()) {
		if !e.Expired(now) && e.Empowers(c.Issued.Add(backdate)) {
			role = role.Higher(e.Power())
		}
	}
	// The roots of an upstream are in the bundle: whoever else signs below them could sign an admin's name.
	if role != "" && !s.issuedHere(c) {
		return ""
	}
	return role
}

// IsAdmin reports whether an identity has any role now, for ListenConfig.Admin.
func (s *Server) IsAdmin(id spiffeid.ID) bool {
	return s.cfg.AdminRoles[id] != "" || s.entryPower(id) != ""
}

// entryPower is the role that entries give to an identity now.
func (s *Server) entryPower(id spiffeid.ID) (role identity.AdminRole) {
	now := s.cfg.Now()
	for _, e := range s.cfg.State.AdminEntries(id.String()) {
		if !e.Expired(now) {
			role = role.Higher(e.Power())
		}
	}
	return role
}

// remoteAdmin says why an SVID on a connection for admins may not do what needs a role; nil if it may.
func (s *Server) remoteAdmin(who rpc.Caller, method string, need identity.AdminRole) error {
	if now := s.cfg.Now(); !now.Before(who.Expires) {
		return fmt.Errorf("%w: the SVID that this connection was made with expired at %s: connect anew with a renewed one", identity.ErrUnauthenticated, who.Expires.UTC().Format(time.RFC3339))
	}
	// A member that is cut off may not have heard that somebody is an admin no longer.
	if stale := s.cfg.Cluster.Staleness(); stale > s.cfg.MaxStaleness {
		return fmt.Errorf("%w: this member has not heard from a leader for longer than max_staleness (%v), so it cannot tell who is an admin: ask another member, or this one by its admin socket", identity.ErrUnavailable, s.cfg.MaxStaleness)
	}
	have := s.power(who)
	switch {
	case have == "" && s.IsAdmin(who.ID) && !s.issuedHere(who):
		return fmt.Errorf("%w: the certificate of %s was not issued by a member of this cluster under an authority that it vouches for", identity.ErrDenied, who.ID)
	case have == "" && len(s.pendingOf(who.ID)) > 0:
		return fmt.Errorf("%w: the entry that makes an admin of %s %s", identity.ErrDenied, who.ID, pending(s.pendingOf(who.ID)[0]))
	case have == "" && s.entryPower(who.ID) != "":
		return fmt.Errorf("%w: the SVID that this connection was made with is of %s, from before %s was made an admin: get a new one", identity.ErrDenied, who.Issued.Add(backdate).UTC().Format(time.RFC3339), who.ID)
	case have == "":
		return fmt.Errorf("%w: %s is no admin: no entry gives it a role (countersign entry create --admin-role ... --id %s), nor does admin.ids of this member", identity.ErrDenied, who.ID, who.ID)
	case !have.Includes(need):
		return fmt.Errorf("%w: %s needs the role %s, and %s has the role %s", identity.ErrDenied, method, need, who.ID, have)
	}
	return nil
}

// demandOf is the role that a message needs beyond its method's, and why: else who decides which workload gets which identity
// could give himself one that decides more.
func (s *Server) demandOf(req any) (need identity.AdminRole, why string) {
	switch r := req.(type) {
	case *adminv1.CreateTokenRequest:
		if r.Purpose != identity.JoinAgent {
			return identity.AdminSecurity, "the token admits a member, which can open the seal"
		}
	case *adminv1.Entry:
		if r.Admin || r.AdminRole != "" || r.Downstream {
			return identity.AdminSecurity, "the entry makes an admin, or an authority"
		}
		if s.guarded(r.SpiffeId) {
			return identity.AdminSecurity, r.SpiffeId + " is the ID of an admin, or of a cluster below"
		}
		if e, ok := s.cfg.State.Entry(r.Id); ok && e.Powerful() {
			return identity.AdminSecurity, "the entry makes an admin, or an authority"
		}
	case *adminv1.NameRequest: // of whatever it is the name: no entry has a kube cluster's, an agent's or a member's
		if e, ok := s.cfg.State.Entry(r.Name); ok && e.Powerful() {
			return identity.AdminSecurity, "the entry makes an admin, or an authority"
		}
	case *adminv1.MintX509Request:
		if s.guarded(r.SpiffeId) {
			return identity.AdminSecurity, r.SpiffeId + " is the ID of an admin, or of a cluster below"
		}
	case *adminv1.MintJWTRequest:
		if s.guarded(r.SpiffeId) {
			return identity.AdminSecurity, r.SpiffeId + " is the ID of an admin, or of a cluster below"
		}
	}
	return "", ""
}

// guarded reports whether somebody with this ID may do more than a workload. An expired entry guards its ID until it is swept.
func (s *Server) guarded(raw string) bool {
	id, err := spiffeid.FromString(raw)
	if err != nil {
		return false // a template, which gives no such ID (see mayGive), or nonsense, which is refused
	}
	if s.cfg.AdminRoles[id] != "" || len(s.cfg.State.AdminEntries(id.String())) > 0 {
		return true
	}
	if s.cfg.Outside == nil {
		return false
	}
	_, ok := s.cfg.Outside.Downstream(id.String())
	return ok
}

// mayGive refuses an entry that would give an admin's ID without being meant to: no template leads there, and no entry of less power.
// Nor does an entry that rests on less than power needs, but for workloads of the kube clusters and agents from before that was refused.
func (s *Server) mayGive(e *identity.Entry, id spiffeid.ID, sel []identity.Selector) error {
	if role := s.entryPower(id); role != "" && !e.Power().Includes(role) {
		return fmt.Errorf("%w: %s is the ID of an admin (%s), which only an admin entry of that role gives", identity.ErrDenied, id, role)
	}
	if s.cfg.AdminRoles[id] != "" && e.ManagedBy != "" {
		return fmt.Errorf("%w: %s is in admin.ids of this member, and no managed entry (%s) gives it", identity.ErrDenied, id, e.ManagedBy)
	}
	if s.cfg.AdminRoles[id] != "" && e.SPIFFEID != id.String() {
		return fmt.Errorf("%w: %s is in admin.ids of this member: only an entry that spells it out gives it, and no template", identity.ErrDenied, id)
	}
	if e.Powerful() || s.cfg.AdminRoles[id] != "" {
		if why := e.Loose(); why != "" && !s.fromBefore(sel) {
			return fmt.Errorf("%w: %s is the ID of an admin, or of a cluster below, and %s; such an entry counts only for kube clusters and agents that were there before this was refused (countersign check)", identity.ErrDenied, id, why)
		}
	}
	return nil
}

// fromBefore reports whether what a workload is known by, its kube cluster's keys or its agent, was on record before level 3. An agent by a
// certificate always counts: no operator makes one, and each certificate that is renewed makes another agent of the machine.
func (s *Server) fromBefore(sel []identity.Selector) bool {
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
		cluster = a.KubeCluster // whose word the agent is
	}
	k, ok := s.cfg.State.KubeCluster(cluster)
	return ok && !k.Later
}

// mayRest refuses an entry for the ID of an admin by configuration that rests on less than such an entry may; old is what it takes the
// place of, or nil.
func (s *Server) mayRest(old, e *identity.Entry) error {
	id, err := spiffeid.FromString(e.SPIFFEID)
	if err != nil || s.cfg.AdminRoles[id] == "" || old != nil && !e.Extends(old) {
		return nil
	}
	if why := e.Loose(); why != "" {
		return fmt.Errorf("%w: %s is in admin.ids of this member, and %s", identity.ErrInvalid, id, why)
	}
	return nil
}

// levelSince is the level from which on the state keeps since when an entry gives its power, whatever was changed.
const levelSince = 3

// mayBegin refuses, below that level, a change of an entry whose new power would count for SVIDs from before.
func (s *Server) mayBegin(old, e *identity.Entry) error {
	if s.cfg.State.Level() >= levelSince || !e.Powerful() {
		return nil
	}
	const instead = "until every member runs this version (countersign cluster status), delete it and create it anew"
	if old.Expired(s.cfg.Now()) {
		return fmt.Errorf("%w: entry %s has ended, and SVIDs from after its end would have its power again: %s", identity.ErrPrecondition, old.ID, instead)
	}
	if e.Downstream && (!old.Downstream || old.SPIFFEID != e.SPIFFEID) {
		return fmt.Errorf("%w: entry %s would make a cluster below of whoever had %s before: %s", identity.ErrPrecondition, old.ID, e.SPIFFEID, instead)
	}
	return nil
}

// checkAdmins wants IDs that can be workloads'.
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

// adminsHashBytes is how long an AdminsHash is.
const adminsHashBytes = 32

// AdminsHash tells configured admins from others, and nothing else about them; empty for none.
func AdminsHash(roles map[spiffeid.ID]identity.AdminRole) string {
	if len(roles) == 0 {
		return ""
	}
	var all []string
	for id, role := range roles {
		all = append(all, id.String()+" "+string(role)+"\n")
	}
	slices.Sort(all)
	sum := sha256.Sum256([]byte(strings.Join(all, "")))
	return hex.EncodeToString(sum[:adminsHashBytes/2])
}
