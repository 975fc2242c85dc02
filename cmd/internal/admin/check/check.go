// Package check examines an installation for countersign check and the console. It joins the findings of a member with
// those of the caller's machine: its clock, the files of a member that is installed on it, which may be down, and its
// agent and services.
package check

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/text/prose"
)

// The severities, as the member names them.
const (
	Error   = "error"
	Warning = "warning"
	Notice  = "notice"
)

var rank = map[string]int{Error: 0, Warning: 1, Notice: 2}

// Mode says what the caller wants a verdict on. It decides how much the findings about an agent's machine count.
type Mode int

const (
	// MachineOnly is for a caller who has no member or login configured, and so expects no cluster.
	MachineOnly Mode = iota
	// MachineAndCluster is for a caller who examines a cluster too.
	MachineAndCluster
	// ClusterOnly is for a caller who names a member's configuration. The findings about the machine are then notices,
	// because a member's hourly check must not fail for a workload that shares its machine.
	ClusterOnly
)

// Report is what check prints.
type Report struct {
	TrustDomain string    `json:"trust_domain,omitempty"`
	Member      string    `json:"member,omitempty"`
	Examined    []string  `json:"examined"`
	Findings    []Finding `json:"findings"`
	Ignored     int       `json:"ignored,omitempty"`

	ExaminedCluster bool `json:"examined_cluster"` // a member has answered
	ExaminedMachine bool `json:"examined_machine"` // the caller's machine has an agent

	Dependencies []Dependency `json:"dependencies,omitempty"`
	received     []*adminv1.Dependency

	ignoresFailures bool // an ignored finding is about a failing workload, which the verdict names all the same
}

// Finding is one problem, with its remedy.
type Finding struct {
	Severity string  `json:"severity"`
	Check    string  `json:"check"`
	Where    string  `json:"where"`
	What     string  `json:"what"`
	Todo     string  `json:"todo"`
	Command  string  `json:"command"` // empty if none helps, as when a file must be edited
	Subject  Subject `json:"subject,omitzero"`

	label     string // as in the member's answer
	kind, key string // of its cause
}

// Subject is the record, member or agent that a finding is about.
type Subject struct {
	Kind string `json:"kind"`
	Key  string `json:"key,omitempty"`
	Name string `json:"name,omitempty"` // of an agent
}

// HasUsualCommand reports whether the finding's command is that of its check, which only shows more details.
func (f Finding) HasUsualCommand() bool { return f.Command == commandFor(f.Check, "") }

// Add records a finding, with the usual next command of its check.
func (r *Report) Add(severity, check, where, what, todo string) {
	r.Findings = append(r.Findings, Finding{
		Severity: severity, Check: check, Where: where, What: what, Todo: todo, Command: commandFor(check, ""),
	})
}

// AskMember adds the member's findings. It reads the clock in a separate call, so that the duration of Examine does
// not count as skew.
func (r *Report) AskMember(ctx context.Context, conn grpc.ClientConnInterface) error {
	c := adminv1.NewCheckupClient(conn)
	if _, err := c.Clock(ctx, &adminv1.ClockRequest{}); err != nil { // the first call only opens the connection
		return err
	}
	before := time.Now()
	clock, err := c.Clock(ctx, &adminv1.ClockRequest{})
	if err != nil {
		return err
	}
	compareClocks(r, before, clock.Now.AsTime(), time.Now())
	res, err := c.Examine(ctx, &adminv1.ExamineRequest{})
	if err != nil {
		return err
	}
	r.TrustDomain, r.Member, r.ExaminedCluster = res.TrustDomain, res.MemberId, true
	r.Examined = append(r.Examined, res.Examined...)
	r.merge(res.Findings)
	r.setDependencies(res.Dependencies)
	return nil
}

// merge adds the findings that the report does not have yet. A member examines its own files, and so does the command
// on that member's machine.
func (r *Report) merge(all []*adminv1.Finding) {
	known := r.Findings
	for _, f := range all {
		about := f.GetSubject()
		found := Finding{
			Severity: f.Severity, Check: f.Check, Where: f.Where, What: f.What, Todo: f.Todo,
			Command: commandFor(f.Check, f.Command),
			Subject: Subject{about.GetKind(), about.GetKey(), about.GetName()},
			label:   f.Label,
			kind:    f.Cause.GetKind(), key: f.Cause.GetKey(),
		}
		if !slices.Contains(known, found) {
			r.Findings = append(r.Findings, found)
		}
	}
}

// compareClocks reports clock skew. The member read its clock between the local times before and after.
func compareClocks(r *Report, before, reported, after time.Time) {
	r.Examined = append(r.Examined, "clock-here")
	off := max(reported.Sub(after), 0) + min(reported.Sub(before), 0) // in between, it may be latency
	d := off.Abs()
	if d < 2*time.Second {
		return
	}
	severity := Warning
	if d >= 10*time.Second {
		severity = Error
	}
	r.Add(severity, "clock-here", "this machine", fmt.Sprintf("this machine's clock is %v %s the member's clock",
		d.Round(100*time.Millisecond), map[bool]string{true: "behind", false: "ahead of"}[off > 0]),
		"run NTP on both machines. With a wrong clock, SVIDs are rejected as expired or not yet valid")
}

// SortAndFilter sorts the findings by severity and removes the ignored ones.
func (r *Report) SortAndFilter(ignore []string) {
	r.Findings = slices.DeleteFunc(r.Findings, func(f Finding) bool {
		out := slices.Contains(ignore, f.Check)
		if out {
			r.Ignored++
			r.ignoresFailures = r.ignoresFailures || isFailingWorkload(f)
		}
		return out
	})
	slices.SortStableFunc(r.Findings, func(a, b Finding) int {
		if d := rank[a.Severity] - rank[b.Severity]; d != 0 {
			return d
		}
		return strings.Compare(a.Check+a.Where, b.Check+b.Where)
	})
	slices.Sort(r.Examined)
	r.Examined = slices.Compact(r.Examined)
}

// Verdict returns an error if a finding needs attention, so that scripts see it in the exit code.
func (r *Report) Verdict() error {
	if r.count(Error)+r.count(Warning) == 0 {
		return nil
	}
	return fmt.Errorf("found %s", r.counts(Error, Warning))
}

// Summary gives the verdict in one line.
func (r *Report) Summary() string {
	line := "Healthy: no problems found"
	if r.Verdict() != nil {
		line = "Needs attention: " + r.counts(Error, Warning, Notice)
	} else if r.count(Notice) > 0 {
		line = "Healthy: no errors or warnings, " + r.counts(Notice)
	}
	line += r.breakdown()
	if r.ignoresFailures || slices.ContainsFunc(r.Findings, isFailingWorkload) {
		line += " (workloads are failing)"
	}

	// A member skips the check members only for a caller with a scoped role, who must not conclude that the cluster is
	// well.
	if !slices.Contains(r.Examined, "members") {
		line += " (only your scope was checked)"
	}
	if r.Ignored > 0 {
		line += " (" + prose.Count(r.Ignored, "finding", "findings") + " ignored)"
	}
	return line
}

func isFailingWorkload(f Finding) bool { return f.Check == "failing-workloads" }

// breakdown counts the notices that may explain why something does not work now. Anybody can cause a refusal, and many
// are intended, so they must not change the verdict. But "Healthy" alone would send the reader away.
func (r *Report) breakdown() string {
	var parts []string
	problems := r.Problems()
	for _, kind := range []struct{ check, about string }{
		{"refused-workloads", "refused workloads"}, {"refused-agents", "refused agents"},
		{"agent-labels", "missing agent labels"}, {"unloaded-settings", "unloaded settings"},
		{"machine-agent", "this machine's agent"}, {"machine-services", "this machine's services"},
		{"machine-sockets", "this machine's sockets"},
	} {
		n := 0
		for _, p := range problems {
			if p.Check == kind.check && p.Severity == Notice {
				n++
			}
		}
		if n > 0 {
			parts = append(parts, fmt.Sprintf("%d about %s", n, kind.about))
		}
	}

	if len(parts) == 0 {
		return ""
	}
	return " (" + strings.Join(parts, ", ") + ")"
}

// IsCheck reports whether a name is that of a check. A newer member may run checks that this program does not know.
func (r *Report) IsCheck(name string) bool {
	return slices.Contains(r.Examined, name) || slices.ContainsFunc(Kinds, func(k Kind) bool { return k.Name == name })
}

// counts says how many problems have each severity, and omits those that none has.
func (r *Report) counts(severities ...string) string {
	var parts []string
	for _, severity := range severities {
		if n := r.count(severity); n > 0 {
			parts = append(parts, prose.Count(n, severity, severity+"s"))
		}
	}
	return strings.Join(parts, ", ")
}

func (r *Report) count(severity string) (n int) {
	for _, f := range r.Problems() {
		if f.Severity == severity {
			n++
		}
	}
	return n
}
