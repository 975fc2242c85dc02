package revocations

import (
	"context"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/precondition"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/server/rpc"
)

// Package access decides which role may undo a revocation or a block. This file adds what a scope may.

// shortensBlock reports whether next ends the block of old early.
func (s *Service) shortensBlock(old, next *revocation.Record) bool {
	return !old.Deleted && !next.BlockUntil.IsZero() && old.BlockUntil.After(later(next.BlockUntil, s.cfg.Now()))
}

// whileUnchanged makes a write depend on the stored record, by which the caller's role is about to be judged.
func (s *Service) whileUnchanged(ctx context.Context, key string) context.Context {
	if rpc.CallOf(ctx).Kind != rpc.Remote {
		return ctx
	}
	condition := precondition.Record{Kind: tableName, Key: key}
	if old, ok := s.cfg.State.Revocation(key); ok {
		condition.Revision = old.LogIndex()
	}
	return precondition.With(ctx, append(precondition.From(ctx), condition))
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
	refusal := fmt.Errorf("%w: your role is limited to %s, and SVIDs of %s may have names or addresses outside it: "+
		"ask an operator without a scope", identity.RefusedNoRole, set, old.ID)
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
	return nil
}
