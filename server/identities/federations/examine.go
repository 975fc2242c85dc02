package federations

import (
	"context"
	"crypto/x509"
	"fmt"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/bundlesize"
)

// examinePartnerRoots judges by the longest-lived root, because a partner that rotates regularly has a root that
// expires soon.
func (s *Service) examinePartnerRoots(x *checks.Report, name string, roots [][]byte) {
	where := place.Federation(name)
	var last *x509.Certificate
	for _, der := range roots {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			continue
		}
		if last == nil || c.NotAfter.After(last.NotAfter) {
			last = c
		}
	}
	if last == nil {
		return
	}
	refresh := "fetch the bundle again: `countersign federation refresh " + shellword.Quote(name) + "`. If it has no " +
		"newer root, ask the trust domain's operators for one"
	switch what, ended := checks.Ending(last, x.Now); {
	case ended:
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  where,
			Problem:  "the trust domain's last root " + what + ", so none of its SVIDs is trusted",
			Remedy:   refresh,
		})
	case what != "":
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  where,
			Problem:  "the trust domain's last root " + what + ". After that, none of its SVIDs is trusted",
			Remedy:   refresh,
		})
	}
}

// ExamineEndpoints checks that the partners' bundle endpoints can be read. Only the leader fetches from them.
func (s *Service) ExamineEndpoints(ctx context.Context, x *checks.Report) {
	c := &s.cfg.Federation
	if !c.enabled() {
		return
	}
	all := s.cfg.State.Federations()
	if len(all) == 0 {
		return
	}
	examineOwnBundle(x, s.cfg.State.Bundle())
	examineSizes(x, all, bundlesize.TotalBeside(s.cfg.State.Authorities()))
	known, err := s.refreshStates(ctx)
	if err != nil {
		// This happens at each change of the leader. The check "members" reports a leader that is missing or silent.
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem:  "cannot get the status of the federated bundle endpoints: " + rpc.ShortText(err.Error()),
			Remedy: "check again. If this notice stays, make sure that the cluster has a leader that this member " +
				"can reach",
		})
	}
	for _, f := range all {
		where := place.Federation(f.TrustDomain)
		held := s.cfg.State.Federated(f.TrustDomain)
		if held == nil {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  where,
				Problem:  "this cluster has no bundle for the trust domain, so none of its SVIDs is trusted",
				Remedy:   "fetch the bundle now to see why",
				Command:  "countersign federation refresh " + f.TrustDomain,
			})
		}
		st := known[f.TrustDomain]
		if st == nil {
			continue
		}
		if st.Failures > 0 && !s.probeFails(ctx, f.TrustDomain) {
			severity := checks.Warning
			if st.Failures < ToleratedFailures {
				severity = checks.Notice // the next attempt may succeed
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  where,
				Problem:  unreadable(st),
				Remedy: "make sure that the endpoint URL is correct and reachable from every member, and contact " +
					"the trust domain's operators",
				Command: "countersign federation show " + f.TrustDomain,
			})
		}
		if st.Warning != "" {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  where,
				Problem:  "the trust domain's published bundle has a problem: " + st.Warning,
				Remedy:   "contact the trust domain's operators",
			})
		}
	}
}

func unreadable(st *adminv1.RefreshStatus) string {
	since := "the current leader has not read it yet"
	if at := api.TimeFromWire(st.LastSuccess); !at.IsZero() {
		since = "last read at " + at.UTC().Format(time.RFC3339)
	}
	return fmt.Sprintf("cannot read the bundle endpoint (%s, %s): %s",
		prose.Count(st.Failures, "failure", "failures in a row"), since, st.LastError)
}

// ToleratedFailures is how many attempts in a row may fail before that is more than a notice.
const ToleratedFailures = 3

// ExamineRoots checks when the partners' roots expire, and which of their keys are held back.
func (s *Service) ExamineRoots(_ context.Context, x *checks.Report) {
	if !s.cfg.Federation.enabled() {
		return
	}
	for _, f := range s.cfg.State.Federations() {
		if b := s.cfg.State.Federated(f.TrustDomain); b != nil {
			s.examinePartnerRoots(x, f.TrustDomain, b.X509)
			examineHeldBack(x, b)
		}
	}
}
