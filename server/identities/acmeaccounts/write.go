package acmeaccounts

import (
	"cmp"
	"context"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

type account = identity.ACMEAccount

// Kind returns the kind of ACME accounts, which after checks against the state after the change. An update requires the
// new record's Revision, unless that is 0.
func (s *Service) Kind(st Store, after *access.Service) *write.Kind[account] {
	return &write.Kind[account]{
		Table: "acme_accounts", Key: func(a *account) string { return a.Name },
		Revision: func(r *account) uint64 { return r.Revision },
		Call: func(old, next *account) (string, any) {
			switch {
			case next == nil:
				return adminv1.ACME_DeleteACMEAccount_FullMethodName, &adminv1.DeleteACMEAccountRequest{Name: old.Name}
			case old == nil:
				return adminv1.ACME_CreateACMEAccount_FullMethodName,
					&adminv1.CreateACMEAccountRequest{Account: Request(next), WithoutKey: next.KeyID == ""}
			}
			return adminv1.ACME_UpdateACMEAccount_FullMethodName, Request(next)
		},
		Plan: func(_ context.Context, r *effects.Report, old, next *account) (write.Write[account], error) {
			if next == nil {
				r.Lose("the account's clients get no more certificates for %s, and cannot read secrets with their "+
					"existing ones",
					old.SPIFFEID)
				return func(ctx context.Context) (none account, _ error) {
					return none, st.DeleteACMEAccount(ctx, old.Name, 0)
				}, nil
			}
			describeChange(r, old, next)
			effects.Examine(r, old, next, func(a *account) { s.examine(r, a) })
			return func(ctx context.Context) (account, error) {
				if old == nil {
					return st.CreateACMEAccount(ctx, *next)
				}
				return st.UpdateACMEAccount(ctx, *next)
			}, after.CheckACMEAccount(next)
		},
	}
}

// commit makes the change of one call.
func (s *Service) commit(ctx context.Context, old, next *account) (account, []string, error) {
	return write.Commit(ctx, s.cfg.Writes, s.Kind(s.cfg.Store, s.cfg.Access), old, next)
}

// commitAs is commit for a call with a command of its own, such as a change of the key or of the clients.
func (s *Service) commitAs(ctx context.Context, old, next *account, command write.Write[account]) (account, error) {
	kind := s.Kind(s.cfg.Store, s.cfg.Access)
	plan := kind.Plan
	kind.Plan = func(ctx context.Context, r *effects.Report, old, next *account) (_ write.Write[account], err error) {
		if next != old {
			_, err = plan(ctx, r, old, next)
		}
		return command, err
	}
	kept, _, err := write.Commit(ctx, s.cfg.Writes, kind, old, next)
	return kept, err
}

// find returns the account that a call changes.
func (s *Service) find(ctx context.Context, name string) (*account, error) {
	old, err := write.Find(ctx, s.cfg.Writes, name, s.cfg.Store.ACMEAccount)
	if old == nil && err == nil {
		return s.account(name)
	}
	return old, err
}

func describeChange(r *effects.Report, old, next *account) {
	was := cmp.Or(old, &account{})
	had, names := slices.Concat(was.DNSNames, was.IPAddresses), slices.Concat(next.DNSNames, next.IPAddresses)
	if !slices.Equal(had, names) || !slices.Equal(was.Challenges, next.Challenges) {
		r.Gain("the account's clients can order certificates for %s with the names %s, using the challenges %s",
			next.SPIFFEID, strings.Join(names, ", "), strings.Join(next.Challenges, ", "))
	}
	if next.CommonName != was.CommonName && next.CommonName != "" {
		r.Gain("the account's certificates have the common name %s", next.CommonName)
	}
	if name := strings.ToLower(was.CommonName); name != "" && was.ActiveClients() > 0 &&
		!strings.EqualFold(name, next.CommonName) && !identity.MatchesDNS(next.DNSNames, name) {
		r.Warn(warning.NamesRefused, "renewals by certbot, lego and Traefik will be rejected, because they request "+
			"the previous common name %s. Delete their certificates on the hosts, and order new ones", was.CommonName)
	}
	if old == nil && next.KeyID == "" {
		r.Gain("clients can register once you create a key: `countersign acme account rekey %s`", next.Name)
	}
	for _, name := range had {
		if !identity.MatchesDNS(next.DNSNames, name) && !slices.Contains(next.IPAddresses, name) {
			r.Lose("the account's clients can no longer order %s", name)
		}
	}
}
