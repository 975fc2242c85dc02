package revocations

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/scope"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/internal/effects"
)

const (
	maxListed = 1000
	// maxServed bounds the workloads that are told apart for counting.
	maxServed = 100_000
)

// report says who enforces a revocation, who must act, and which secrets to replace.
func (s *Service) report(ctx context.Context, r *revocation.Record) (*adminv1.RevocationReport, []string) {
	out := &adminv1.RevocationReport{}
	set, limited := scope.From(ctx)
	var asking sync.WaitGroup
	var gaps []string
	if kindOf(r) == ofPerson { // only members accept a person's SVID
		asking.Go(func() { out.People, gaps = s.coveredPeople(ctx, r) })
	} else {
		asking.Go(func() { s.addEnforcers(ctx, out, r, !limited) })
		asking.Go(func() { out.TrustHolders = s.trustHolders(ctx, r, !limited) })
	}
	h := s.history(ctx, r)
	exposed := s.exposure(ctx, r, h)
	asking.Wait()
	secrets, gaps := exposed.secrets, append(gaps, exposed.gaps...)

	out.ServedWorkloads, out.SecretsSince = uint32(len(h.served)), api.TimeToWire(exposed.since)
	for _, who := range slices.Sorted(maps.Keys(h.holders)) {
		out.Holders = append(out.Holders, h.holders[who])
	}
	for _, name := range secrets {
		if !limited || set.HasSecret(name) {
			out.Secrets = append(out.Secrets, name)
		}
	}
	warnings := append(h.unknown(r), s.limits(r)...)
	if s.blocksNameAlone(r) {
		warnings = append(warnings, "this block matches only the name that you gave, so the person may evade it with "+
			"a new username. Block their OIDC subject, or repeat the block once the audit log has a login attempt by "+
			"the person")
	}
	if others := exposed.otherIDs; len(others) > 0 {
		which := effects.Some(others)
		if limited {
			which = "other IDs"
		}
		warnings = append(warnings, "the same workloads also have SVIDs for "+which+", usually with the same "+
			"keys. Revoke those too, if you have not already")
	}
	if n := len(secrets) - len(out.Secrets); n > 0 {
		warnings = append(warnings, fmt.Sprintf("%s outside your scopes %s read too. Tell an operator with a "+
			"cluster-wide role", prose.Count(n, "secret", "secrets"), prose.Plural(n, "was", "were")))
	}
	if len(secrets) == maxListed || len(h.holders) == maxListed {
		gaps = append(gaps, fmt.Sprintf("a list was cut off at %d items. Use \"countersign audit query\" to see the "+
			"rest", maxListed))
	}
	for _, gap := range slices.Compact(slices.Sorted(slices.Values(append(gaps, h.gaps...)))) {
		warnings = append(warnings, "the report may be incomplete: "+gap)
	}
	out.SecretsIncomplete = len(gaps)+len(h.gaps) > 0 || r.ID == "" // a serial number of an unknown holder
	return out, warnings
}

func (s *Service) addEnforcers(ctx context.Context, out *adminv1.RevocationReport, r *revocation.Record, named bool) {
	e := s.withoutStampless(s.cfg.Enforcers(ctx, r.LogIndex()), r)
	out.Agents, out.Proxies, out.BehindCount = uint32(e.Agents), uint32(e.Proxies), uint32(e.BehindCount)
	if out.SilentMembers = e.SilentMembers; !named {
		return
	}
	for _, l := range e.Behind {
		out.Behind = append(out.Behind,
			&adminv1.RevocationReport_Laggard{Kind: l.Kind, Name: l.Name, Agent: l.Agent, Why: l.Why})
	}
}

// history is what the audit logs say about the SVIDs that a revocation covers.
type history struct {
	seen      bool      // one was issued, even if it has expired, or the ID has read a secret
	from      time.Time // the issue of the first that was still valid at the revocation, or the search's start
	workloads workloads
	served    map[string]bool
	holders   map[string]*adminv1.RevocationReport_Holder
	gaps      []string
}

func (s *Service) history(ctx context.Context, r *revocation.Record) *history {
	h := &history{served: map[string]bool{}, holders: map[string]*adminv1.RevocationReport_Holder{}}
	if kindOf(r) == ofSerial {
		e, gaps := s.issuanceOf(ctx, r)
		if h.gaps = gaps; e != nil {
			h.add(e)
			h.workloads.add(e)
		}
		return h
	}
	life := identity.MaxX509TTL
	givesID := func(a identity.ACMEAccount) bool { return a.SPIFFEID == r.ID }
	if slices.ContainsFunc(s.cfg.State.ACMEAccounts(), givesID) {
		life = identity.MaxACMETTL
	}
	q := query(r.CreatedAt.Add(-life), r.ID, issuances)
	if kindOf(r) == ofPerson {
		q = query(r.CreatedAt.Add(-life), "", []audit.Action{audit.IssuePerson})
	}
	queries := []*adminv1.AuditQuery{q}
	if kindOf(r) == ofID { // a workload needs no SVID to read a secret
		queries = append(queries, query(r.CreatedAt.Add(-life), r.ID, []audit.Action{audit.ReadSecret}))
	}
	h.gaps = s.cfg.Logs.Search(ctx, func(e *audit.Record) {
		earlier := r.Revision == 0 || e.Revision < r.LogIndex() // a dry run has no revision
		if e.Action == audit.ReadSecret {
			if earlier && slices.Contains(e.Subjects, r.ID) && !slices.Contains(byIDAlone, e.Who.Kind) {
				h.seen = true
				h.workloads.add(e)
			}
			return
		}
		ours := isOf(r, e.Subjects[0]) || len(r.Holders) > 0 && e.Who.ID == r.ID
		if ours && earlier {
			h.workloads.add(e)
			if h.seen = true; e.NotAfter.After(r.CreatedAt) {
				h.add(e)
			}
		}
	}, queries...)
	if h.from.IsZero() {
		h.from = r.CreatedAt.Add(-life)
	}
	return h
}

// isOf reports whether the record is that of an ID, or of a certificate with it.
func isOf(r *revocation.Record, id string) bool {
	parsed, err := spiffeid.FromString(id)
	return err == nil &&
		(id == r.ID || revocation.KeyOf(parsed) == r.ID || slices.Contains(r.People, revocation.PersonOf(parsed)))
}

// add takes the record of a covered SVID.
func (h *history) add(e *audit.Record) {
	if h.seen = true; h.from.IsZero() || e.Time.Before(h.from) {
		h.from = e.Time
	}
	who, action := strings.Join(e.Workload, " "), ""
	switch {
	case e.Action == audit.AttestNode || e.Action == audit.RenewAgent: // it attests anew
		return
	case e.Who.Kind == "agent":
		if len(h.served) < maxServed {
			h.served[e.Who.ID+" "+who] = true
		}
		return
	case e.Action == audit.MintX509:
		who, action = "certificate "+e.Serial+", minted by "+minter(e), "mint a new one for a new key"
	case e.Action == audit.MintJWT:
		who, action = "JWT-SVIDs, minted by "+minter(e), "mint new ones"
	case e.Action == audit.IssuePerson:
		who, action = cmp.Or(e.Details.Get("name"), e.Subjects[0]), "log in again"
	case strings.HasPrefix(who, "acme:"):
		action = "renew the certificate with a new key"
	default:
		action = "get a new SVID; a running sidecar does so by itself"
	}
	old := h.holders[who]
	if old == nil && len(h.holders) < maxListed || old != nil && e.NotAfter.After(old.ExpiresAt.AsTime()) {
		h.holders[who] = &adminv1.RevocationReport_Holder{
			Who: who, Action: action, ExpiresAt: api.TimeToWire(e.NotAfter),
		}
	}
}

func minter(e *audit.Record) string { return cmp.Or(e.Who.ID, "uid "+e.Who.UID) }

// unknown warns of a name that may be mistyped.
func (h *history) unknown(r *revocation.Record) []string {
	if kind := kindOf(r); h.seen || len(r.People) > 0 || r.Upstream != nil || (kind != ofID && kind != ofPerson) {
		return nil
	}
	text := fmt.Sprintf("the audit log has no SVID for %s in the preceding %.0f hours. Check the spelling",
		r.ID, r.CreatedAt.Sub(h.from).Hours())
	if len(h.gaps) > 0 {
		text += ". The search was incomplete: " + effects.Some(h.gaps)
	}
	return []string{text}
}
