package revocations

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
)

// timeLeft is how much longer the caller waits. A caller without a deadline is taken to wait for a minute.
func timeLeft(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return time.Until(deadline)
	}
	return time.Minute
}

// share is the usual limit of a search. A longer timeout always helps it, and the next step never lacks time. It is
// more than half of a short time, so that a search outlasts the wait for a silent member.
func share(ctx context.Context) time.Duration {
	left := timeLeft(ctx)
	return max(left/2, min(left/3*2, logsearch.Brief))
}

// graceTime bounds the work for a caller who has hung up, and who may have chosen any deadline.
const graceTime = 30 * time.Second

// outlast returns a context that keeps the deadline of ctx, but ends only graceTime after ctx is canceled.
func outlast(ctx context.Context) (context.Context, context.CancelFunc) {
	longer, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeLeft(ctx))
	context.AfterFunc(ctx, func() { time.AfterFunc(graceTime, cancel) })
	return longer, cancel
}

// The actions that give an SVID, and those whose caller knows a secret's value.
var (
	workloadIssuances = []audit.Action{audit.IssueX509, audit.IssueJWT, audit.IssueWIT}
	issuances         = []audit.Action{
		audit.IssueX509, audit.IssueJWT, audit.IssueWIT, audit.IssuePerson, audit.MintX509, audit.MintJWT,
		audit.AttestNode, audit.RenewAgent,
	}
	deliveries = []audit.Action{
		audit.ReadSecret, audit.RereadSecret, audit.WriteSecret, "admin.put_secret", "admin.read_for_sync",
	}
)

func query(since time.Time, subject string, actions []audit.Action) *adminv1.AuditQuery {
	q := &adminv1.AuditQuery{Since: timestamppb.New(since), Subject: subject, Outcome: string(audit.OK)}
	for _, a := range actions {
		q.Actions = append(q.Actions, string(a))
	}
	return q
}

// history is what the audit logs say about the SVIDs that a revocation covers.
type history struct {
	seen      bool      // one was issued, even if it has expired, or the ID has read a secret
	from      time.Time // the issue of the first that was still valid at the revocation, or the search's start
	workloads workloads
	leaked    leakedKeys
	served    map[string]bool
	holders   map[string]*adminv1.RevocationReport_Holder
	gaps      []string
}

// history takes the audit record of a revoked certificate as issued, if the call has found it already. A second search
// for it could use up the time that the search for the siblings needs.
func (s *Service) history(ctx context.Context, r *revocation.Record, issued *audit.Record) *history {
	h := &history{served: map[string]bool{}, holders: map[string]*adminv1.RevocationReport_Holder{}}
	if kindOf(r) == ofSerial {
		if issued == nil {
			issued, h.gaps = s.issuanceOf(ctx, share(ctx), r)
		}
		if issued != nil {
			h.gaps = nil // a certificate has only one record, so none is missing
			h.add(issued)
			h.workloads.add(issued)
		}
		return h
	}
	life := identity.MaxX509TTL
	givesID := func(a identity.ACMEAccount) bool { return a.SPIFFEID == r.ID }
	if slices.ContainsFunc(s.cfg.State.ACMEAccounts(), givesID) {
		life = identity.MaxACMETTL
	}
	since := r.CreatedAt.Add(-life)
	consider := func(e *audit.Record) { h.consider(r, e) }
	h.gaps = s.cfg.Logs.SearchWithin(ctx, share(ctx), logsearch.Aliases{}, consider, historyQuery(r, since))
	if h.from.IsZero() {
		h.from = since
	}
	return h
}

func historyQuery(r *revocation.Record, since time.Time) *adminv1.AuditQuery {
	if kindOf(r) == ofPerson {
		return query(since, "", []audit.Action{audit.IssuePerson})
	}
	if kindOf(r) == ofID { // a workload needs no SVID to read a secret
		return query(since, r.ID, append(slices.Clone(issuances), audit.ReadSecret))
	}
	return query(since, r.ID, issuances)
}

// consider takes a result of historyQuery, if it concerns the revocation and came before it.
func (h *history) consider(r *revocation.Record, e *audit.Record) {
	earlier := r.Revision == 0 || e.Revision < r.LogIndex() // a dry run has no revision
	if !earlier || !concerns(r, e) {
		return
	}
	h.seen = true
	h.workloads.add(e)
	if e.Action != audit.ReadSecret && e.NotAfter.After(r.CreatedAt) {
		h.add(e)
	}
}

// concerns reports whether a workload read a secret with the revoked ID, or an SVID went to or through that ID.
func concerns(r *revocation.Record, e *audit.Record) bool {
	if e.Action == audit.ReadSecret {
		return slices.Contains(e.Subjects, r.ID) && !slices.Contains(byIDAlone, e.Who.Kind)
	}
	return isOf(r, e.Subjects[0]) || (len(r.Holders) > 0 && e.Who.ID == r.ID)
}

// isOf reports whether the record is that of an ID, or of a certificate with it.
func isOf(r *revocation.Record, id string) bool {
	parsed, err := spiffeid.FromString(id)
	return err == nil &&
		(id == r.ID || revocation.KeyOf(parsed) == r.ID || slices.Contains(r.People, revocation.PersonOf(parsed)))
}

// add takes the record of a covered SVID.
func (h *history) add(e *audit.Record) {
	h.seen = true
	h.leaked.add(e)
	if h.from.IsZero() || e.Time.Before(h.from) {
		h.from = e.Time
	}
	switch {
	case e.Action == audit.AttestNode || e.Action == audit.RenewAgent: // it attests anew
	case e.Who.Kind == "agent":
		if len(h.served) < maxServed {
			h.served[e.Who.ID+" "+strings.Join(e.Workload, " ")] = true
		}
	default: // a holder is listed once, with the SVID that expires last
		holder := describeHolder(e)
		old, known := h.holders[holder.Who]
		if (!known && len(h.holders) < maxListed) || (known && e.NotAfter.After(old.ExpiresAt.AsTime())) {
			h.holders[holder.Who] = holder
		}
	}
}
