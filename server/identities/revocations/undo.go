package revocations

import (
	"context"
	"fmt"
	"strings"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/store/txn"
)

// Package access decides which role may undo a revocation or a block. This file adds what a scope may.

// shortensBlock reports whether next ends the block of old early.
func (s *Service) shortensBlock(old, next *revocation.Record) bool {
	return !old.Deleted && !next.BlockUntil.IsZero() && old.BlockUntil.After(times.Later(next.BlockUntil, s.cfg.Now()))
}

// whileUnchanged makes a write depend on the stored record, by which the caller's role is about to be judged.
func (s *Service) whileUnchanged(ctx context.Context, key string) context.Context {
	if rpc.CallOf(ctx).Kind != rpc.Remote {
		return ctx
	}
	condition := txn.Record{Kind: tableName, Key: key}
	if old, ok := s.cfg.State.Revocation(key); ok {
		condition.Revision = old.LogIndex()
	}
	return txn.Require(ctx, append(txn.Required(ctx), condition))
}

// checkScopeMayUndo refuses to give back SVIDs that have a scope's ID, but names that the scope could not give.
func (s *Service) checkScopeMayUndo(ctx context.Context, old, next *revocation.Record) error {
	set, limited := scope.From(ctx)
	if !limited {
		return nil
	}
	if next != nil {
		var ok bool
		if old, ok = s.cfg.State.Revocation(next.Key()); !ok || !s.shortensBlock(old, next) {
			return nil
		}
	}
	refusal := fmt.Errorf("%w: you cannot lift or shorten this revocation, because your role is limited to %s. SVIDs "+
		"of %s may have DNS names or IP addresses outside your scope. Ask an operator with a cluster-wide role",
		identity.RefusedNoRole, set, old.ID)
	for _, a := range s.cfg.State.ACMEAccounts() {
		if a.SPIFFEID == old.ID && !set.Holds(&a) {
			return refusal
		}
	}
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Entry
		page, after = s.cfg.State.Entries(after, 1000)
		for _, e := range page {
			if identity.MayGive(e.SPIFFEID, e.Selectors, identity.Pattern(old.ID)) && !set.Holds(e) &&
				set.CheckSVID(old.ID, e.DNSNames, e.CommonName, e.IPAddresses) != nil {
				return refusal
			}
		}
	}
	if next != nil { // the end of a block revives no certificate
		return nil
	}
	switch outside, gaps := s.coversNamesOutside(ctx, old, set); {
	case outside:
		return refusal
	case len(gaps) > 0:
		return fmt.Errorf("%w, or try again when every member's audit log can be read", refusal)
	}
	return nil
}

// coversNamesOutside reports whether the record covers a valid minted certificate that the scopes could not mint.
func (s *Service) coversNamesOutside(ctx context.Context, r *revocation.Record,
	set scope.Set) (outside bool, gaps []string) {
	now := s.cfg.Now()
	ctx = logsearch.OfKeptLogs(ctx) // waiting would never close the gap of a member that keeps none
	gaps = s.cfg.Logs.SearchWithin(ctx, share(ctx), logsearch.Aliases{}, func(e *audit.Record) {
		covered := e.Serial == r.Key() || (e.Subjects[0] == r.Key() && e.Revision < r.LogIndex())
		names, addresses := strings.Fields(e.Details.Get("dns_names")), strings.Fields(e.Details.Get("ip_addresses"))
		if covered && e.NotAfter.After(now) {
			outside = outside || set.CheckSVID(r.ID, names, e.Details.Get("common_name"), addresses) != nil
		}
	}, query(now.Add(-identity.MaxX509TTL), r.ID, []audit.Action{audit.MintX509}))
	return outside, gaps
}
