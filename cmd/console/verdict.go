package console

import (
	"context"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/checks/place"
)

// failingCheck is the check that finds the workloads that keep failing. Its findings are only notices after a deny, a
// revocation or a scale to zero. The console still shows those at once, because a page must not look healthy while
// workloads fail.
const failingCheck = "failing-workloads"

// health is the verdict with which the overview starts. It is good only if "countersign check" would succeed, and no
// workload keeps failing.
type health struct {
	Errors, Warnings, Notices int
	Ignored                   int             // findings that --ignore hides
	Problems, Advice          []*findingGroup // Problems also has the notices of failingCheck, and Advice the others
	Examined                  []string
	Failure                   *failure // the member did not answer, so the findings are only those of this machine
	// OnlyScope says that the cluster itself was not checked. A member leaves those checks out for a role in a scope,
	// and their absence must not read as a healthy cluster.
	OnlyScope bool

	Dependencies []*adminv1.Dependency
}

func newHealth(res *adminv1.ExamineResponse, err error) health {
	h := health{Examined: res.GetExamined(), Failure: explain(err), Dependencies: res.GetDependencies()}
	h.OnlyScope = err == nil && !slices.Contains(h.Examined, "members")
	for _, g := range groupFindings(res.GetFindings()) {
		n := 1 + len(g.Others)
		switch {
		case g.Severity == "ignored": // set by the command, never by a member
			h.Ignored += n
		case g.Severity == "notice" && g.Check == failingCheck:
			h.Problems = append(h.Problems, g)
		case g.Severity == "notice":
			h.Notices, h.Advice = h.Notices+n, append(h.Advice, g)
		case g.Severity == "warning":
			h.Warnings, h.Problems = h.Warnings+n, append(h.Problems, g)
		default: // also a severity that only a newer member knows
			h.Errors, h.Problems = h.Errors+n, append(h.Problems, g)
		}
	}
	return h
}

func loadHealth(ctx context.Context, r request) (any, error) {
	res, err := r.check(ctx)
	if err != nil && len(res.GetFindings()) == 0 {
		return nil, err
	}
	return newHealth(res, err), nil
}

// loadFailing returns what the table of services cannot show: a call that gets no response is in no traffic report.
func loadFailing(ctx context.Context, r request) (any, error) {
	res, err := r.check(ctx)
	failing := slices.DeleteFunc(res.GetFindings(), func(f *adminv1.Finding) bool { return f.Check != failingCheck })
	return groupFindings(failing), err
}

// subjectLink returns the page that shows the record of a finding, or nothing if the console has none.
func subjectLink(s *adminv1.Finding_Subject) string {
	switch s.GetKind() {
	case place.KindAgent:
		return link("agent", "id", s.Key)
	case place.KindEntry:
		return link("entry", "id", s.Key)
	case place.KindIntention:
		return link("rule", "id", s.Key)
	case place.KindDownstream:
		return link("identity", "id", s.Key)
	case place.KindSecret:
		return link("secret", "name", s.Key)
	case place.KindSecretPolicy:
		prefix, _, _ := strings.Cut(s.Key, " ")
		return policyLink(prefix)
	case place.KindACMEAccount:
		return "acme"
	case place.KindFederation:
		return "federation"
	case place.KindRoleBinding:
		return "teams"
	case place.KindMember:
		return "#overview-members"
	case place.KindAuthority:
		return "#overview-authorities"
	}
	return ""
}
