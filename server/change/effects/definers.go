package effects

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/checks"
)

// This file warns before a change takes the privileges from a login that a trigger in MariaDB or MySQL runs as. That
// login may have expired months ago, and every write to the trigger's table would fail.

// askDatabasesFor bounds how long all dead databases together hold up one call.
const askDatabasesFor = 8 * time.Second

// definers finds the logins that objects depend on.
type definers struct {
	candidates func() []*secret.Lease
	// in asks each database only once. With an error, it still returns the locked logins.
	in func(database string) ([]*adminv1.Lease, error)
}

// newDefiners knows the locked logins from their leases. For a login that is still in use it must connect to the
// database, which an ordinary withdrawal must not wait for.
func (p *Planner) newDefiners(ctx context.Context, connect bool) *definers {
	deadline := sync.OnceValue(func() time.Time { return time.Now().Add(askDatabasesFor) })
	found, failures := map[string][]*adminv1.Lease{}, map[string]error{}
	return &definers{
		candidates: sync.OnceValue(func() []*secret.Lease { return p.possibleDefiners(ctx, connect) }),
		in: func(database string) ([]*adminv1.Lease, error) {
			if _, asked := found[database]; !asked {
				bounded, cancel := context.WithDeadline(ctx, deadline())
				defer cancel()
				found[database], failures[database] = p.listDefiners(bounded, database, connect)
				if failures[database] != nil {
					found[database], _ = p.listDefiners(ctx, database, false) // the first error is reported
				}
			}
			return found[database], failures[database]
		},
	}
}

// possibleDefiners keeps the list short, because each change of an apply is compared with each of these leases.
func (p *Planner) possibleDefiners(ctx context.Context, connect bool) []*secret.Lease {
	leases := p.cfg.Leases("")
	if !connect {
		return slices.DeleteFunc(leases, func(l *secret.Lease) bool { return !l.Waits() })
	}
	hasNone := map[string]bool{}
	all, _ := p.cfg.ListDatabases(ctx, &adminv1.ListDatabasesRequest{}) // after an error, every lease counts
	for _, d := range all.GetDatabases() {
		hasNone[d.Name] = d.Engine == dblogin.PostgreSQL
	}
	return slices.DeleteFunc(leases, func(l *secret.Lease) bool { return hasNone[l.Database] })
}

func (p *Planner) listDefiners(ctx context.Context, database string, connect bool) (all []*adminv1.Lease, _ error) {
	req := &adminv1.ListLeasesRequest{Name: database, FindDependents: connect}
	for more := true; more; more = req.After != "" {
		page, err := p.cfg.ListLeases(ctx, req)
		if err != nil {
			return nil, err
		}
		all, req.After = append(all, page.Leases...), page.Next
	}
	return slices.DeleteFunc(all, func(l *adminv1.Lease) bool { return l.Dependents == "" }), nil
}

func (p *plan) judgeDefiners(c view.Change) {
	if p.definers == nil {
		return
	}
	var databases []string
	withdrawn := map[string]bool{}
	for _, l := range p.definers.candidates() {
		visible := p.scopes == nil || p.scopes.HasID(l.Identity) || p.scopes.HasSecret(secret.DatabasePrefix+l.Database)
		if visible && p.withdraws(c, l) {
			databases = append(databases, l.Database)
			withdrawn[l.ID] = true
		}
	}
	for _, database := range slices.Compact(databases) {
		found, err := p.definers.in(database)
		if err != nil { // a database that is down does not by itself stop a strict withdrawal
			p.add(Warning{Kind: Caution, Name: warning.DatabaseDefiner, Inherited: true, Text: sentence(
				"this change revokes logins in database %s, and any triggers or views that they created will fail. "+
					"Looking for such objects did not succeed: %s", database, checks.Reason(err))})
		}
		for _, l := range found {
			if withdrawn[l.Id] {
				p.warn(LocksOut, warning.DatabaseDefiner, "this change revokes the privileges of login %s in database "+
					"%s, so the objects that run as that login will fail (%q). Create those objects again with a "+
					"permanent DEFINER", l.Username, database, l.Dependents)
			}
		}
	}
}

// withdraws predicts whether the leader will take a login's privileges because of a change.
func (p *plan) withdraws(c view.Change, l *secret.Lease) bool {
	from, agent := origin.Origin{Basis: l.Basis}, origin.Value(l.Selectors, "agent:id")
	served := func(a *identity.Agent) bool {
		_, tagged := from.Agent()
		return a.ID == agent || (tagged && from.IsAgent(a))
	}
	if old, next, ok := view.As[identity.Entry](c); ok {
		return p.takesIdentity(old, next, l)
	}
	if old, next, ok := view.As[secret.Policy](c); ok {
		return p.takesPolicy(cmp.Or(next, old), l)
	}
	if old, banned, _ := view.As[identity.Agent](c); old != nil {
		return served(old) || (banned != nil && slices.ContainsFunc(p.index.AgentsOfMachine(old), served))
	}
	if old, next, _ := view.As[identity.KubeCluster](c); old != nil {
		inCluster := origin.Value(l.Selectors, "k8s:cluster") == old.Name || (from.InCluster() && from.IsCluster(old))
		return inCluster && (next == nil || (next.DefaultID != old.DefaultID && p.hasDefaultID(l)))
	}
	if old, next, _ := view.As[identity.Provider](c); old != nil && next == nil {
		name, _ := identity.ProviderOf(l.Selectors)
		since, provided := from.Provider()
		return name == old.Name || (provided && since == old.Since)
	}
	if old, next, _ := view.As[identity.ACMEAccount](c); old != nil && next == nil {
		return from.IsACME() && old.SPIFFEID == l.Identity
	}
	if _, r, _ := view.As[revocation.Record](c); r != nil {
		if r.Serial != (revocation.Serial{}) {
			return slices.ContainsFunc([]string{l.Serial, l.ExtendedBy}, func(text string) bool {
				serial, err := revocation.ParseSerial(text)
				return err == nil && serial == r.Serial
			})
		}
		a, isAgent := p.cfg.State.Agent(r.ID)
		return r.ID == l.Identity || (isAgent && served(a))
	}
	return false
}

func (p *plan) hasDefaultID(l *secret.Lease) bool {
	return origin.Value(l.Selectors, "k8s:cluster") != "" && len(p.view.Before.Match(l.Selectors)) == 0
}

// takesIdentity counts an earlier expiry too, because nobody can be warned at the moment when an entry expires.
func (p *plan) takesIdentity(old, next *identity.Entry, l *secret.Lease) bool {
	gives := func(e *identity.Entry) bool {
		if e == nil || e.Expired(p.now) || (old != nil && e == next && endsBefore(e.ExpiresAt, old.ExpiresAt)) {
			return false
		}
		// A lease does not record its pod's labels, so they are assumed to match.
		matches := len(l.Selectors) == 0 || len(without(identity.WithoutFacts(e.Selectors), l.Selectors)) == 0
		return matches && identity.MayGive(e.SPIFFEID, e.Selectors, identity.Pattern(l.Identity))
	}
	switch {
	case len(l.Selectors) == 0: // it was granted to an SVID, which rests on one entry
		from := origin.Origin{Basis: l.Basis}
		return old != nil && from.IsEntry(old) && (!gives(next) || !slices.Equal(old.Selectors, next.Selectors))
	case gives(next):
		return false
	case gives(old):
		return !slices.ContainsFunc(p.view.Match(l.Selectors), gives)
	}
	return next != nil && next.KeepDefault == "" && p.view.Reaches(next, l.Selectors) && p.hasDefaultID(l)
}

func (p *plan) takesPolicy(changed *secret.Policy, l *secret.Lease) bool {
	name := secret.DatabasePrefix + l.Database
	if !secret.Covers(changed.Prefix, name) || (!changed.Guarded && !changed.ID.Matches(l.Identity)) {
		return false
	}
	var after secret.Policies
	for _, guard := range p.view.GuardedSecretPolicies() {
		after.Put(&guard)
	}
	related, _ := p.view.SecretPoliciesOverlapping(name, identity.Pattern(l.Identity), maxCompared)
	for _, policy := range related {
		after.Put(policy)
	}
	return !after.Decide([]string{l.Identity}, name, secret.Read).Allowed
}
