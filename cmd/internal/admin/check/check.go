// Package check examines an installation for countersign check and the console. It joins the findings of a member with
// those that only the caller's machine can make: its clock, and the files of a member that runs on it.
package check

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// The severities, as the member names them.
const (
	Error   = "error"
	Warning = "warning"
	Notice  = "notice"
)

// Report is what check prints.
type Report struct {
	TrustDomain string    `json:"trust_domain,omitempty"`
	Member      string    `json:"member,omitempty"`
	Examined    []string  `json:"examined"`
	Findings    []Finding `json:"findings"`
	Ignored     int       `json:"ignored,omitempty"`
}

// Finding is one problem, with its remedy.
type Finding struct {
	Severity string `json:"severity"`
	Check    string `json:"check"`
	Where    string `json:"where"`
	What     string `json:"what"`
	Todo     string `json:"todo"`
	Command  string `json:"command"` // empty if none helps, as when a file must be edited
}

// Add records a finding, with the usual next command of its check.
func (r *Report) Add(severity, check, where, what, todo string) {
	r.Findings = append(r.Findings, Finding{severity, check, where, what, todo, commandFor(check, "")})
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
	r.TrustDomain, r.Member = res.TrustDomain, res.MemberId
	r.Examined = append(r.Examined, res.Examined...)
	for _, f := range res.Findings {
		r.Findings = append(r.Findings,
			Finding{f.Severity, f.Check, f.Where, f.What, f.Todo, commandFor(f.Check, f.Command)})
	}
	return nil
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
	r.Add(severity, "clock-here", "this machine", fmt.Sprintf("its clock is %v %s the member's",
		d.Round(100*time.Millisecond), map[bool]string{true: "behind", false: "ahead of"}[off > 0]),
		"run NTP on both machines: with a wrong clock, SVIDs are refused as expired or not yet valid")
}

// SortAndFilter sorts the findings by severity and removes the ignored ones.
func (r *Report) SortAndFilter(ignore []string) {
	r.Findings = slices.DeleteFunc(r.Findings, func(f Finding) bool {
		out := slices.Contains(ignore, f.Check)
		if out {
			r.Ignored++
		}
		return out
	})
	rank := map[string]int{Error: 0, Warning: 1, Notice: 2}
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
	return fmt.Errorf("%s: each says what to do", r.Counts(Error, Warning))
}

// Counts says how many findings have each severity.
func (r *Report) Counts(severities ...string) string {
	var parts []string
	for _, severity := range severities {
		n := r.count(severity)
		if n != 1 {
			severity += "s"
		}
		parts = append(parts, fmt.Sprint(n, " ", severity))
	}
	return strings.Join(parts, ", ")
}

func (r *Report) count(severity string) (n int) {
	for _, f := range r.Findings {
		if f.Severity == severity {
			n++
		}
	}
	return n
}
