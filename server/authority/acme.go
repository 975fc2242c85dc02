package authority

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// ACME hosts have no agent. Nothing tells which certificate one presents, and nothing brings its visitors a new root.

// acmeUses waits for the ACME accounts that have valid certificates under an authority. A download of the next one does
// not end the wait: a dry run discards it, and some servers load it hours later.
func (s *Gates) acmeUses(ctx context.Context, g *gate, c presence.Result, authority string, end time.Time) {
	if !g.at.Before(end) {
		return
	}
	uses, silent := s.cfg.ACME(ctx, authority, g.at)
	for _, member := range silent {
		if _, waited := c.Failed[member]; !waited {
			g.wait(end, member, "the member has not reported which ACME certificates it signed")
		}
	}
	for _, u := range uses {
		name, until := "acme:"+u.Account, times.Earlier(u.Until, end)
		if u.Certificates > 0 {
			g.svids += uint64(u.Certificates)
			g.wait(until, name, "the ACME account has not renewed %d of its certificates", u.Certificates)
			continue
		}
		g.wait(until, name, "the ACME account's clients have new certificates, but may still present the old ones")
		g.renewed = append(g.renewed, name)
	}
}

// of returns the gate as it holds for a rotation. A compromised key must not stay trusted for a host that has a new
// certificate and may merely not have loaded it, nor go on signing for holders that never report.
func (g gate) of(r *identity.Rotation) gate {
	if r.Compromised {
		return g.ignoring(slices.Concat([]string{publishing}, g.renewed, g.relaying))
	}
	return g
}

// examineInstalledRoots announces a new root to operators of ACME hosts, whose visitors often have one installed by
// hand. Cross-certificates keep those working only until the old root expires.
func (s *Service) examineInstalledRoots(x *checks.Report) {
	if !slices.ContainsFunc(s.cfg.State.ACMEAccounts(),
		func(a identity.ACMEAccount) bool { return len(a.Clients) > 0 }) {
		return
	}
	const (
		who = "ACME hosts and their clients that trust only a manually installed copy of this root will fail when " +
			"it expires at "
		todo = "install the new root on those machines. An upstream CA would keep the root from changing " +
			"(docs/identities/acme.md). To get the new root, download /roots.pem from the ACME port, or run: " +
			"`countersign bundle show --format pem`"
	)
	for _, a := range s.cfg.State.Authorities() {
		life, left := a.NotAfter.Sub(a.NotBefore), a.NotAfter.Sub(x.Now)
		if a.Kind != identity.AuthorityX509 || len(a.Roots) > 0 || !a.TaintedAt.IsZero() || left <= 0 || left > life/2 {
			continue
		}
		where := place.Authority(identity.AuthorityX509, a.ID)
		ends, due := a.NotAfter.UTC().Format(time.RFC3339), scheduledActivation(&a)
		switch {
		case a.State == identity.AuthorityActive && s.schedules(a.Kind):
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  where,
				Problem: fmt.Sprintf("a scheduled rotation replaces this root at %s. %s%s",
					due.UTC().Format(time.RFC3339), who, ends),
				Remedy: todo,
			})
		case !a.RetiredAt.IsZero() && !x.Now.Before(due):
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  where,
				Problem:  "this root was replaced. " + who + ends,
				Remedy:   todo,
			})
		}
	}
}
