package checks

// This file declares the checks of countersign check. A check consists of parts, and a part can only be made by
// stating what it examines. That decides which members run it, and who may see its findings.

import (
	"context"
	"regexp"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks/place"
)

// Func adds its findings to a report.
type Func func(context.Context, *Report)

// Part is a Func together with what it examines.
type Part struct {
	run      Func
	examines target
}

// target is a set of bits.
type target int

const (
	cluster target = 1 << iota
	member
	records
)

// OfCluster is for a part that finds the same on every member, because it reads the replicated state or asks all
// members itself. Only the member that was asked runs it.
func OfCluster(run Func) Part { return Part{run, cluster} }

// OfMember is for a part that reads one member's memory, settings or files. Every member runs it, and equal findings
// are listed once. Only the report of the member that was asked has the members' health.
func OfMember(run Func) Part { return Part{run, member} }

// OfRecords is like OfCluster, for records that a scope can hold. It also runs for a scoped admin, who gets the
// findings that were added inside About or Each, or by ShowToScope.
func OfRecords(run Func) Part { return Part{run, records} }

// OfMembersRecords is both OfMember and OfRecords.
func OfMembersRecords(run Func) Part { return Part{run, member | records} }

// Check is a named list of parts.
type Check struct {
	name  string
	parts []Part
}

// New declares a check. Users pass the name to --ignore, so it must not change.
func New(name string, parts ...Part) Check { return Check{name, parts} }

// Adopt converts a check that the owner of a server has declared as a Runnable.
func Adopt(c Runnable) Check {
	if c.AtEveryMember {
		return New(c.Name, OfMember(c.Run))
	}
	return New(c.Name, OfCluster(c.Run))
}

func (c Check) only(t target) []Part {
	return slices.DeleteFunc(slices.Clone(c.parts), func(p Part) bool { return p.examines&t == 0 })
}

func (c Check) run(ctx context.Context, x *Report, agents scope.FindAgent) {
	set, limited := scope.From(ctx)
	if !limited {
		for _, p := range c.parts {
			p.run(ctx, x)
		}
		return
	}
	for _, p := range c.only(records) {
		ForScope(ctx, x, p.run)
	}
	for _, f := range x.Findings {
		hideAgents(f, set, agents)
	}
}

// agentID matches the SPIFFE ID of an agent, without the period that may end the sentence.
var agentID = regexp.MustCompile(`spiffe://[\w.-]+/` + identity.ReservedPath + `/agent/[\w./-]*[\w-]`)

// hideAgents removes the IDs of other teams' agents from a finding for a scoped admin, so that no check's author has to
// think of it.
func hideAgents(f *adminv1.Finding, set scope.Set, agents scope.FindAgent) {
	hide := func(id string) string {
		if set.SeesAgent(agents, id) {
			return id
		}
		return "(name hidden)"
	}
	for _, text := range []*string{&f.Where, &f.Label, &f.What, &f.Todo} {
		*text = agentID.ReplaceAllStringFunc(*text, hide)
	}
	if agentID.ReplaceAllStringFunc(f.Command, hide) != f.Command {
		f.Command = ""
	}
}

// DefaultSubjects makes the whole installation the subject of the findings that state none. The check of another
// program may have appended those to its report directly.
func DefaultSubjects(all []*adminv1.Finding) {
	for _, f := range all {
		if f.Subject == nil {
			f.Subject = place.Cluster().Subject()
		}
	}
}

// List holds checks in the order in which they run.
type List []Check

// DropNotices makes the named checks report only warnings and errors.
func (l List) DropNotices(names ...string) {
	for _, c := range l {
		if !slices.Contains(names, c.name) {
			continue
		}
		for i, p := range c.parts {
			c.parts[i].run = func(ctx context.Context, x *Report) {
				p.run(ctx, x)
				x.Findings = slices.DeleteFunc(x.Findings, func(f *adminv1.Finding) bool {
					return f.Check == c.name && f.Severity == Notice
				})
			}
		}
	}
}

// Runnable converts the checks to the type that the services take.
func (l List) Runnable(agents scope.FindAgent) (all []Runnable) {
	for _, c := range l {
		run := func(ctx context.Context, x *Report) { c.run(ctx, x, agents) }
		all = append(all, Runnable{Name: c.name, Run: run, AtEveryMember: len(c.only(member)) > 0})
	}
	return all
}

// ForOtherMember returns what a member runs when another member has been asked.
func (l List) ForOtherMember() (all List) {
	for _, c := range l {
		if parts := c.only(member); len(parts) > 0 {
			all = append(all, New(c.name, parts...))
		}
	}
	return all
}

// RunsForScopes reports whether a part of the named check runs for a scoped admin.
func (l List) RunsForScopes(name string) bool {
	return slices.ContainsFunc(l, func(c Check) bool { return c.name == name && len(c.only(records)) > 0 })
}
