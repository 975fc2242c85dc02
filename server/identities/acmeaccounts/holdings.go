package acmeaccounts

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Each member remembers the certificates that it has signed (livesvids.Holding, journal.go). A client may renew at any
// member, so only all members together know what is in use.

const (
	surveyLimit  = 5 * time.Second
	holdingChunk = 1000
)

// Holdings sends this member's holdings.
func (s *Service) Holdings(req *memberv1.HoldingsRequest,
	stream grpc.ServerStreamingServer[memberv1.HoldingsResponse]) error {
	out := peers.NewBatch(stream.Send, holdingChunk)
	out.Part.RunningMs, out.Part.Since = max(1, time.Since(s.started).Milliseconds()), api.TimeToWire(s.journal.since)
	for _, h := range s.cfg.Ledger.Holdings(req.Account) {
		out.MakeRoom(1)
		out.Part.Holdings = append(out.Part.Holdings, &memberv1.HoldingsResponse_Holding{
			Account: h.Account, Client: h.Client, Names: h.Names[:], FirstName: h.FirstName, Authority: h.Authority,
			IssuedAt: api.TimeToWire(h.IssuedAt), NotAfter: api.TimeToWire(h.NotAfter),
			Fetched: api.TimeToWire(h.Fetched), FetchedUntil: api.TimeToWire(h.FetchedUntil),
		})
	}
	return out.Flush()
}

// survey is what all members know of the certificates that present clients have not replaced.
type survey struct {
	now       time.Time
	byAccount map[string][]livesvids.Holding
	all       []livesvids.Holding  // also the replaced ones, and those of removed clients
	silent    []string             // members that did not answer, each with the reason
	started   map[string]time.Time // by member, whose earlier holdings may be incomplete
	since     time.Time            // from when all members that answered remember their certificates
	store     Store
}

func (s *Service) survey(ctx context.Context, account string) survey {
	out := survey{now: s.cfg.Now(), byAccount: map[string][]livesvids.Holding{}, started: map[string]time.Time{}}
	out.store = s.cfg.Store
	var all []livesvids.Holding
	req := &memberv1.HoldingsRequest{Account: account}
	out.silent = peers.Question[memberv1.HoldingsRequest, memberv1.HoldingsResponse]{
		Method: memberv1.ACMEPeers_Holdings_FullMethodName, Handler: s.Holdings, Limit: surveyLimit,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(member string, part *memberv1.HoldingsResponse) {
		if part.RunningMs != 0 {
			out.started[member] = s.cfg.Now().Add(-time.Duration(part.RunningMs) * time.Millisecond)
			if since := cmp.Or(api.TimeFromWire(part.Since), out.started[member]); since.After(out.since) {
				out.since = since
			}
		}
		for _, w := range part.Holdings {
			h := livesvids.Holding{
				Holder: livesvids.Holder{Account: w.Account, Client: w.Client}, FirstName: w.FirstName,
				Authority: w.Authority, IssuedAt: api.TimeFromWire(w.IssuedAt), NotAfter: api.TimeFromWire(w.NotAfter),
				Fetched: api.TimeFromWire(w.Fetched), FetchedUntil: api.TimeFromWire(w.FetchedUntil),
			}
			copy(h.Names[:], w.Names)
			all = append(all, h)
		}
	})
	out.all = all
	for _, h := range livesvids.Unreplaced(all) {
		// The certificates of a removed client are like those of a banned agent: nothing waits for them.
		if a, ok := s.cfg.Store.ACMEAccount(h.Account); ok && a.Client(h.Client) != nil &&
			out.now.Sub(h.NotAfter) <= livesvids.KeepHolding {
			out.byAccount[h.Account] = append(out.byAccount[h.Account], h)
		}
	}
	return out
}

func (v *survey) warnings() []string {
	if len(v.silent) == 0 {
		return nil
	}
	return []string{"certificates signed by these members are not counted, because the members did not answer: " +
		strings.Join(v.silent, ", ")}
}

// latest returns the certificate that each holder of an account has fetched last, the first to expire first.
func (v *survey) latest(account string) []livesvids.Holding {
	var out []livesvids.Holding
	for _, h := range v.byAccount[account] {
		if h.Fetched.IsZero() {
			continue
		}
		// A later one may have been signed, and never downloaded. FetchedUntil may be absent.
		h.IssuedAt, h.NotAfter = h.Fetched, cmp.Or(h.FetchedUntil, h.NotAfter.Add(h.Fetched.Sub(h.IssuedAt)))
		if v.now.Sub(h.NotAfter) <= livesvids.KeepHolding {
			out = append(out, h)
		}
	}
	slices.SortFunc(out, func(a, b livesvids.Holding) int {
		return cmp.Or(a.NotAfter.Compare(b.NotAfter), cmp.Compare(a.FirstName, b.FirstName))
	})
	return out
}

// overdue reports whether less than a quarter of a certificate's lifetime is left. Clients renew with a third left at
// the latest, unless they have deactivated themselves.
func (v *survey) overdue(h livesvids.Holding) bool {
	a, ok := v.store.ACMEAccount(h.Account)
	renews := ok && a.Client(h.Client) != nil && !a.Client(h.Client).Deactivated
	return renews && h.NotAfter.Sub(v.now) < h.NotAfter.Sub(h.IssuedAt)/4
}

func (v *survey) count(a *adminv1.ACMEAccount) {
	for _, h := range v.latest(a.Name) {
		if v.now.Before(h.NotAfter) {
			a.CertificateCount++
		}
		if v.overdue(h) {
			a.OverdueCount++
		}
	}
}

// Examine reports accounts that give no certificates, and certificates that are not being renewed.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	all := s.cfg.Store.ACMEAccounts()
	if len(all) == 0 {
		return
	}
	record := func(a identity.ACMEAccount) any { return &a }
	for a := range checks.Each(ctx, x, all, record) {
		if err := s.cfg.Access.CheckACMEAccount(&a); err != nil {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.ACMEAccount(a.Name),
				Problem:  "the account cannot get certificates: " + err.Error(),
				Remedy:   "fix the cause, or move the clients to an account with a different ID",
			})
		}
	}
	v := s.survey(ctx, "")
	for a := range checks.Each(ctx, x, all, record) {
		name := a.Name
		late := slices.DeleteFunc(v.latest(name), func(h livesvids.Holding) bool { return !v.overdue(h) })
		if len(late) == 0 {
			continue
		}
		severity, ends := checks.Warning, "expires"
		if !v.now.Before(late[0].NotAfter) {
			ends = "expired"
		}
		what := fmt.Sprintf("%s not being renewed. The certificate for %s %s at %s",
			prose.Count(len(late), "certificate is", "certificates are"),
			late[0].FirstName, ends, late[0].NotAfter.UTC().Format(time.RFC3339))
		if len(v.silent) > 0 || !slices.ContainsFunc(late,
			func(h livesvids.Holding) bool { return h.Fetched.After(v.since) }) {
			severity = checks.Notice
			what += ". A member that does not answer, or has lost its list of certificates, may have renewed them"
		}
		x.Put(finding.Finding{
			Severity: severity,
			Subject:  place.ACMEAccount(name),
			Problem:  what,
			Remedy: "check the log of the ACME client on that host. If the host is gone, remove the client with " +
				"\"countersign acme client delete NAME\", or wait until this finding clears a day after the expiry",
			Command: "countersign acme account show " + name,
		})
	}
}
