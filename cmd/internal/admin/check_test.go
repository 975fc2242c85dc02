package admin

import (
	"context"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/server/checks/finding"
)

func TestCheckBlocks(t *testing.T) {
	r := &check.Report{Member: "ca-1", Examined: strings.Fields(strings.Repeat("members ", 30))}
	r.Add(check.Error, "members", "member ca-3", strings.Repeat("it is down\n", 20), strings.Repeat("start it ", 20))
	r.Add(check.Notice, "new", "cluster", "what", "edit it")
	var text string
	for _, row := range findingsTable(r, true).Rows {
		line := strings.Join(row, "")
		if text += line + "\n"; len(line) > 80 {
			t.Errorf("too wide: %s", line)
		}
	}
	want := "start it.\n  For details, run:\n    $ countersign cluster status\n\nnotice [new] cluster\n  What.\n" +
		"  To do: Edit it.\n\nChecks run: members"
	if !strings.Contains(text, want) {
		t.Errorf("got\n%s\nwant it to contain\n%s", text, want)
	}
	for _, k := range check.Kinds {
		if args, ours := strings.CutPrefix(k.Next, "countersign "); ours {
			if c, _, err := newRoot().Find(strings.Fields(args)); err != nil || c.HasSubCommands() {
				t.Errorf("%s: there is no command %s", k.Name, k.Next)
			}
		}
	}
}

func TestCheckOrderAndVerdict(t *testing.T) {
	r := &check.Report{}
	r.Add(check.Notice, "members", "a", "x", "y")
	r.Add(check.Warning, "kek", "b", "x", "y")
	r.Add(check.Error, "clock", "c", "x", "y")
	r.Add(check.Warning, "backups", "d", "x", "y")
	r.SortAndFilter([]string{"kek"})
	var got []string
	for _, f := range r.Findings {
		got = append(got, f.Check)
	}
	if !slices.Equal(got, []string{"clock", "backups", "members"}) || r.Ignored != 1 {
		t.Errorf("%v, %d ignored", got, r.Ignored)
	}
	if err := r.Verdict(); cli.ExitCode(err) != cli.ExitFailure ||
		err.Error() != "found 1 error, 1 warning" {
		t.Errorf("got %v", err)
	}
	r.SortAndFilter([]string{"clock", "backups"})
	if err := r.Verdict(); err != nil {
		t.Errorf("a notice is no reason: %v", err)
	}
}

func serveOnSocket(t *testing.T, service *grpc.ServiceDesc, handler any) (socket string) {
	t.Helper()
	s, socket := grpc.NewServer(), filepath.Join(t.TempDir(), "s")
	s.RegisterService(service, handler)
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = s.Serve(l) }() // it ends with Stop
	t.Cleanup(s.Stop)
	return socket
}

// fixedFindings is a member that always finds the same.
type fixedFindings struct {
	adminv1.UnimplementedCheckupServer
	findings []*adminv1.Finding
}

func (fixedFindings) Clock(context.Context, *adminv1.ClockRequest) (*adminv1.ClockResponse, error) {
	return &adminv1.ClockResponse{Now: timestamppb.Now()}, nil
}

func (m fixedFindings) Examine(context.Context, *adminv1.ExamineRequest) (*adminv1.ExamineResponse, error) {
	return &adminv1.ExamineResponse{MemberId: "a", Examined: []string{"members", "newer"}, Findings: m.findings}, nil
}

func TestVerdictForScopedRole(t *testing.T) {
	for examined, want := range map[string]string{
		"entries members":           "Healthy: no problems found",
		"entries":                   "Healthy: no problems found (only your scope was checked)",
		"refused-workloads":         "Healthy: no problems found (only your scope was checked)",
		"refused-workloads members": "Healthy: no problems found",
	} {
		r := &check.Report{Member: "a", Examined: strings.Fields(examined)}
		if got := r.Summary(); got != want {
			t.Errorf("%s: got %q, want %q", examined, got, want)
		}
	}
}

func TestLastLineCountsRefusals(t *testing.T) {
	r := &check.Report{Examined: []string{"members"}}
	for i, name := range []string{
		"kek", "refused-workloads", "refused-workloads", "refused-agents", "agent-labels", "unloaded-settings",
	} {
		r.Add(check.Notice, name, strings.Repeat("x", i), "what", "todo")
	}
	r.SortAndFilter([]string{"agent-labels"})

	const want = "Healthy: no errors or warnings, 5 notices (2 about refused workloads, 1 about refused agents, " +
		"1 about unloaded settings) (1 finding ignored)"
	if got := r.Summary(); got != want || r.Verdict() != nil {
		t.Errorf("got %q and the verdict %v, want %q and no failure", got, r.Verdict(), want)
	}
}

// subjectOf returns the subject that a member sends with a place such as "member a" or "cluster".
func subjectOf(where string) *adminv1.Finding_Subject {
	kind, key, _ := strings.Cut(where, " ")
	return &adminv1.Finding_Subject{Kind: kind, Key: key}
}

func TestCheckShowsEffectsWithoutOrigin(t *testing.T) {
	var m fixedFindings
	for _, f := range [][3]string{
		{"issuing", "member b", "stale"}, {"members", "member b", "repeated"}, {"members", "member c", "diverged"},
	} {
		m.findings = append(m.findings, &adminv1.Finding{
			Severity: check.Error, Check: f[0], Where: f[1], Subject: subjectOf(f[1]), What: f[2], Todo: "fix it",
			Cause: &adminv1.Finding_Cause{Kind: finding.Effect, Key: finding.NoLeader},
		})
	}
	_, out, _ := runAlone(t, []string{"check", "--socket", serveOnSocket(t, &adminv1.Checkup_ServiceDesc, m)})
	if !strings.Contains(out, "member c: diverged") || strings.Contains(out, "repeated") {
		t.Errorf("got\n%s\nwant the text about member c, and only one text about member b", out)
	}
}

func TestCheckReport(t *testing.T) {
	var m fixedFindings
	long := "countersign agent evict '" + strings.Repeat("a  b", 30) + "'"
	for _, f := range [][6]string{
		{check.Error, "members", "cluster", "there is no leader", finding.Origin, finding.NoLeader},
		{check.Warning, "tasks", "member a", "cannot record a head", finding.Effect, finding.NoLeader},
		{check.Warning, "tasks", "member b", "cannot sync keys", finding.Effect, finding.NoLeader},
		{check.Warning, "tasks", "member b", "a separate problem"},
		{check.Notice, "kek", "member a", "seal.key is a file", finding.Origin, "file"},
		{check.Notice, "kek", "member b", "seal.key is a file", finding.Origin, "file"},
		{check.Warning, "seal", "member a", "worse than its cause", finding.Effect, "file"},
	} {
		m.findings = append(m.findings, &adminv1.Finding{
			Severity: f[0], Check: f[1], Where: f[2], What: f[3], Todo: "run: `" + long + "`. Then wait",
			Subject: subjectOf(f[2]), Cause: &adminv1.Finding_Cause{Kind: f[4], Key: f[5]},
		})
	}
	socket := serveOnSocket(t, &adminv1.Checkup_ServiceDesc, m)
	for _, c := range []struct {
		args, last, errOut string
		code               int
		has, lacks         []string
	}{
		{
			last: "Needs attention: 1 error, 2 warnings, 1 notice", code: cli.ExitFailure,
			has: []string{
				"Also reported by: [tasks] member a; [tasks] member b\n", "A separate problem.", "warning [seal]",
				"notice [kek] member a, member b\n  seal.key is a file.\n",
				"  To do: Run:\n    $ " + long + "\n  Then wait.\n",
			},
			lacks: []string{"record a head", "Checks run"},
		},
		{
			args: "-o wide", last: "Needs attention: 1 error, 2 warnings, 1 notice", code: cli.ExitFailure,
			has: []string{"record a head", "Checks run: clock-here, members, newer"},
		},
		{
			args: "--ignore members,newer,files", code: cli.ExitFailure,
			last: "Needs attention: 3 warnings, 1 notice (1 finding ignored)",
			has:  []string{"Cannot record a head.", "cannot sync keys"}, lacks: []string{"no leader"},
		},
		{
			args: "--ignore members,tasks,seal,keck", errOut: `--ignore "keck" has no effect`,
			last: "Healthy: no errors or warnings, 1 notice (5 findings ignored)",
		},
		{
			args: "-o json", last: "}", code: cli.ExitFailure, errOut: "found 1 error, 2 warnings",
			has: []string{"cannot record a head"}, lacks: []string{"member a, member b"},
		},
	} {
		code, out, errOut := runAlone(t, strings.Fields("check --socket "+socket+" "+c.args))
		if code != c.code || !strings.HasSuffix(out, "\n"+c.last+"\n") {
			t.Errorf("%q: got exit code %d and\n%s\nwant %d and the last line %q", c.args, code, out, c.code, c.last)
		}
		if !strings.Contains(errOut, c.errOut) || (errOut == "") != (c.errOut == "") {
			t.Errorf("%q: got %q on standard error, want %q", c.args, errOut, c.errOut)
		}
		for _, text := range slices.Concat(c.has, c.lacks) {
			if got, want := strings.Contains(out, text), slices.Contains(c.has, text); got != want {
				t.Errorf("%q: contains %q = %t, want %t in\n%s", c.args, text, got, want, out)
			}
		}
	}
}
