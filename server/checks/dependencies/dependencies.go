// Package dependencies turns the members' results of package probe into findings. A failing dependency gets one
// finding, however many members it affects.
package dependencies

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// maxDetail bounds an error's text, in bytes. It leaves room for the advice at the end.
const maxDetail = 1000

// Row is what one member knows of one dependency.
type Row struct {
	*adminv1.Dependency
	effectOf string // the key of the failure's cause, if another check reports that
}

// List has a row for each dependency of each member.
type List []Row

// Of converts a member's results. A scoped admin gets only the databases in its scopes.
func Of(ctx context.Context, member string, results []probe.Result) (l List) {
	set, limited := scope.From(ctx)
	for _, r := range results {
		if limited && (r.Kind != probe.Database || !set.HasSecret(secret.DatabasePrefix+r.Name)) {
			continue
		}
		d := Row{Dependency: &adminv1.Dependency{
			Kind: string(r.Kind), Name: r.Name, MemberId: member, State: r.State, Detail: r.Found, Lasting: r.Lasting,
			LastSuccess: api.TimeToWire(r.LastSuccess), FailingSince: api.TimeToWire(r.FailingSince),
		}}
		if loose, ok := errors.AsType[*durable.ModeError](r.Err); ok {
			d.effectOf = finding.LooseFile(loose.Path)
		}
		if r.Err != nil {
			d.Detail = detailOf(r.Err)
		}
		if errors.Is(r.Err, probe.Rejected) {
			d.Detail += ". To avoid a lockout, the next test waits for an hour, or until you save the credential again"
		}
		switch {
		case errors.Is(r.Err, probe.Differs):
			d.Check = differences
		case !errors.Is(r.Err, probe.Reported):
			d.Check = wordingOf(r.ID).check
		}
		l = append(l, d)
	}
	return l
}

// detailOf removes credentials, because an error may quote the answer of an outside service.
func detailOf(err error) string {
	text := strings.Join(strings.Fields(errtext.OnePrefix(checks.Reason(err))), " ")
	return prose.Truncate(identity.Printable(redact.String(text)), maxDetail)
}

func idOf(d Row) probe.ID { return probe.ID{Kind: probe.Kind(d.Kind), Name: d.Name} }

// Sorted returns the rows by kind, name and member.
func (l List) Sorted() List {
	return slices.SortedFunc(slices.Values(l), func(a, b Row) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name), cmp.Compare(a.MemberId, b.MemberId))
	})
}

// groupBy splits a list into the rows that have the same key, in the order of their first rows.
func groupBy[K comparable](l List, keyOf func(Row) K) (groups []List) {
	index := map[K]int{}
	for _, d := range l {
		i, ok := index[keyOf(d)]
		if !ok {
			i = len(groups)
			index[keyOf(d)], groups = i, append(groups, nil)
		}
		groups[i] = append(groups[i], d)
	}
	return groups
}

func (l List) only(keep func(Row) bool) List {
	return slices.DeleteFunc(slices.Clone(l), func(d Row) bool { return !keep(d) })
}

// AddTo adds the findings that belong to the report's check.
func (l List) AddTo(x *checks.Report) {
	failing := l.only(func(d Row) bool { return d.State == probe.StateFailing && d.Check == x.Check })
	var recent []List
	for _, rows := range groupBy(failing, idOf) {
		if slices.ContainsFunc(rows, Row.GetLasting) {
			rows.addFailure(x, checks.Warning)
		} else {
			recent = append(recent, rows)
		}
	}
	if x.Check == differences {
		l.compareSigners(x)
	}
	for _, rows := range recent {
		if len(x.Findings) < checks.MaxFindings { // exceeding the limit is itself a warning
			rows.addFailure(x, checks.Notice)
		}
	}
}

// addFailure reports the failing rows of one dependency.
func (l List) addFailure(x *checks.Report, severity string) {
	id, since := idOf(l[0]), l[0].FailingSince.AsTime()
	for _, d := range l {
		if at := d.FailingSince.AsTime(); at.Before(since) {
			since = at
		}
	}
	w, where := wordingOf(id), l.place()
	if w.record != nil {
		where = w.record(id.Name)
	}
	what := fmt.Sprintf("%s has been failing on %s since %s: %s",
		w.subject, l.members(), since.Format(time.RFC3339), l.details())
	if x.Check == differences {
		what, w.todo = l.details(), alignUpstreams
	}
	if severity == checks.Notice {
		w.todo = fmt.Sprintf("check again. This becomes a warning once it has lasted %v", probe.Grace)
	}
	link := finding.OriginOf(CauseKey(id))
	if key := l[0].effectOf; key != "" && !slices.ContainsFunc(l, func(d Row) bool { return d.effectOf != key }) {
		link = finding.EffectOf(key)
	}
	x.Put(finding.Finding{Severity: severity, Subject: where, Problem: what, Remedy: w.todo, Cause: link})
}

// compareSigners finds members that trust the same roots, but would have the next authority signed under different
// ones. No member can tell that alone, because its files rightly differ from the active authority before a rotation.
func (l List) compareSigners(x *checks.Report) {
	signers := l.only(func(d Row) bool {
		return idOf(d).Kind == probe.Upstream && d.State == probe.StateOK && d.Detail != ""
	})
	if len(groupBy(signers, Row.GetDetail)) > 1 {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  signers.place(),
			Problem: "the members' signing certificates in ca.upstream have different roots, so a change of leader " +
				"could change the CA pin: " + signers.details(),
			Remedy: alignUpstreams,
		})
	}
}

func (l List) place() place.Place {
	if len(l) == 1 {
		return place.Member(l[0].MemberId)
	}
	return place.General("members " + l.members())
}

func (l List) members() string {
	var names []string
	for _, d := range l {
		names = append(names, d.MemberId)
	}
	return strings.Join(names, ", ")
}

// details gives each text once, and names its members if there are several texts.
func (l List) details() string {
	groups := groupBy(l, Row.GetDetail)
	if len(groups) == 1 {
		return l[0].Detail
	}
	var texts []string
	for _, rows := range groups {
		texts = append(texts, "("+rows.members()+") "+rows[0].Detail)
	}
	return strings.Join(texts, "; ")
}

type listKey struct{}

// Context returns the context for the checks of one examination.
func (l List) Context(ctx context.Context) context.Context {
	return context.WithValue(ctx, listKey{}, l)
}

// StateAt returns the state of a dependency at a member. It is empty for a member that has not answered,
// so a check must still report what that member has recorded.
func StateAt(ctx context.Context, id probe.ID, member string) string {
	l, _ := ctx.Value(listKey{}).(List)
	for _, d := range l {
		if idOf(d) == id && d.MemberId == member {
			return d.State
		}
	}
	return ""
}
