package secretcache

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Reports live in the memory of the member that was asked. A holder in trouble asks again at least every minute.
const (
	maxReports  = 4096
	reportTime  = 3 * time.Minute
	collectTime = 2 * time.Second
)

type reportKey struct{ name, holder string }

type report struct {
	*memberv1.CopyReport
	at time.Time
}

// Holder names a workload in findings. It may have no agent.
func Holder(id, agent string) string {
	if agent == "" {
		return id
	}
	return id + " at agent " + agent
}

func (s *Service) note(r *memberv1.CopyReport) {
	r.Holder, r.Detail = rpc.ShortText(r.Holder), rpc.ShortText(r.Detail)
	s.reports.Add(reportKey{r.Name, r.Holder}, report{r, s.cfg.Now()})
}

// NoteLostKey notes that a KMS provider has used a version of a transit key that the members lack.
func (s *Service) NoteLostKey(key, holder, detail string) {
	s.note(&memberv1.CopyReport{Name: secret.TransitPrefix + key, Holder: holder, Lost: true, Detail: detail})
}

// Apply drops the reports about secrets that have changed. A holder whose trouble remains reports it again.
func (s *Service) Apply(changes []identity.Change) {
	for _, c := range changes {
		if c.Secret == "" || secret.Reserved(c.Secret) { // no change of a key brings a version back
			continue
		}
		for _, key := range s.reports.Keys() {
			if key.name == c.Secret {
				s.reports.Remove(key)
			}
		}
	}
}

// ListCopyReports sends this member's current reports.
func (s *Service) ListCopyReports(_ *memberv1.ListCopyReportsRequest,
	stream grpc.ServerStreamingServer[memberv1.CopyReport]) error {
	for _, r := range s.reports.Values() {
		if s.cfg.Now().Sub(r.at).Abs() > reportTime {
			continue
		}
		if err := stream.Send(r.CopyReport); err != nil {
			return err
		}
	}
	return nil
}

// collect returns the reports of all members, by name. Other checks name the members that are away or older, and the
// holders leave those that are away.
func (s *Service) collect(ctx context.Context) map[string][]*memberv1.CopyReport {
	byName, seen := map[string][]*memberv1.CopyReport{}, map[reportKey]bool{}
	req := &memberv1.ListCopyReportsRequest{}
	peers.Question[memberv1.ListCopyReportsRequest, memberv1.CopyReport]{
		Method: memberv1.Copies_ListCopyReports_FullMethodName, Handler: s.ListCopyReports, Limit: collectTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(_ string, r *memberv1.CopyReport) {
		if key := (reportKey{r.Name, r.Holder}); !seen[key] {
			seen[key] = true
			byName[r.Name] = append(byName[r.Name], r)
		}
	})
	return byName
}

// Examine has one finding for each name with a report. Keys come first, because a long list of findings is cut.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	byName := s.collect(ctx)
	names := slices.Sorted(maps.Keys(byName))
	for _, keys := range []bool{true, false} {
		for _, name := range names {
			if secret.Reserved(name) == keys {
				checks.About(ctx, x, checks.Secret(name), func() { addFinding(x, byName[name]) })
			}
		}
	}
}

func addFinding(x *checks.Report, all []*memberv1.CopyReport) {
	r := slices.MinFunc(all, func(a, b *memberv1.CopyReport) int {
		return cmp.Or(cmp.Compare(a.Detail, b.Detail), cmp.Compare(a.Holder, b.Holder))
	})
	holders := r.Holder
	if len(all) > 1 {
		holders = fmt.Sprintf("%s and %d more", r.Holder, len(all)-1)
	}
	switch key, isKey := strings.CutPrefix(r.Name, secret.TransitPrefix); {
	case isKey:
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.TransitKey(key),
			Problem:  r.Detail + " (reported by " + holders + ")",
			Remedy: "do not restart the API servers. Rewrite all Secrets " +
				"(docs/secrets/kubernetes.md#after-a-restore-of-countersign), and then restart the KMS providers to " +
				"clear this finding",
		})
	case r.Lost:
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Secret(r.Name),
			Problem: "the members have lost a version of this secret, for example in a restore. A copy is still " +
				"held by " + holders,
			Remedy: "put the correct value again before the copy is gone, or destroy the secret to withdraw the copy",
		})
	default:
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Secret(r.Name),
			Problem:  "the last good value is still in use by " + holders + ": " + r.Detail,
			Remedy:   "fix the cause, usually by putting a new version of the secret",
		})
	}
}
