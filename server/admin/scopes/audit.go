package scopes

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// This file has the rules for the audit log. The member that is asked filters the records of all members, so nothing
// depends on what the others know of the caller.

func auditReads() map[string]scope.Rule {
	own := func(m *adminv1.AuditRecords) *[]string { return &m.Lines }
	merged := func(m *adminv1.ClusterRecords) *[]string { return &m.Lines }
	return map[string]scope.Rule{
		adminv1.Admin_QueryAudit_FullMethodName:   queries(own),
		adminv1.Audit_QueryCluster_FullMethodName: queries(merged),
		adminv1.Insight_ListEvents_FullMethodName: serves(listEvents),
	}
}

// seesEvent reports whether a record is about an ID, secret or workload of a scope, or about the scope itself. An
// admin's record does not go by its caller. It names the stored record that a refused call was about, so the caller
// could otherwise read any record by trying to delete it.
func seesEvent(set scope.Set, e *adminv1.Event) bool {
	ofSecrets, ofScopes := strings.Contains(e.Action, "secret"), strings.HasSuffix(e.Action, "_scope")
	about := func(subject string) bool {
		return set.HasID(subject) || ofScopes && set.HasName(subject) ||
			(ofSecrets || strings.Contains(subject, "/")) && set.HasSecret(subject)
	}
	return slices.ContainsFunc(e.Subjects, about) || hasWorkload(set, e.Workload) || seesChange(set, e) ||
		(e.WhoKind != "admin" && !strings.HasPrefix(e.Action, "admin.") && set.HasID(e.Who))
}

// restrictEvents leaves the events that a scope may see, with only its own versions of changed records.
func restrictEvents(set scope.Set, events *[]*adminv1.Event) {
	only(events, func(e *adminv1.Event) bool { return seesEvent(set, e) })
	for _, e := range *events {
		withholdVersions(set, e.Details)
	}
}

// lineFor returns a line as a scope may see it. sees is false for a damaged line.
func lineFor(set scope.Set, line string) (shown string, sees bool) {
	r, err := audit.Parse([]byte(line))
	if err != nil {
		return "", false
	}
	details := make(map[string]string, len(r.Details))
	for _, d := range r.Details {
		details[d.Key] = d.Value
	}
	if !seesEvent(set, &adminv1.Event{
		Action: string(r.Action), Who: r.Who.ID, WhoKind: r.Who.Kind, Subjects: r.Subjects, Workload: r.Workload,
		Outcome: string(r.Outcome), Details: details,
	}) {
		return "", false
	}

	if !withholdVersions(set, details) {
		return line, true
	}
	r.Details = nil
	for key, value := range details {
		r.Details = append(r.Details, audit.Detail{Key: key, Value: value})
	}
	return r.Line(), true
}

// linesFor returns a new slice, because the handler may use its own again.
func linesFor(set scope.Set, lines []string) (shown []string) {
	for _, line := range lines {
		if line, sees := lineFor(set, line); sees {
			shown = append(shown, line)
		}
	}
	return shown
}

// queries is the rule for a stream of audit lines. For the newest lines of a scope, it reads as many of the newest of
// all as a query can, and then follows with a second query.
func queries[Resp any](linesOf func(*Resp) *[]string) scope.Rule {
	return scope.Rule{Stream: func(s scope.Stream, current func() scope.Set, next func(scope.Stream) error) error {
		req := &adminv1.AuditQuery{}
		if err := s.RecvMsg(req); err != nil {
			return err
		}
		send := func(m any) error {
			lines := linesOf(m.(*Resp))
			*lines = linesFor(current(), *lines)
			if proto.Size(m.(proto.Message)) == 0 {
				return nil
			}
			return s.SendMsg(m)
		}
		if req.Tail == 0 || req.Tail > audit.MaxTail {
			return next(replay(req, send))
		}
		past := proto.CloneOf(req)
		past.Tail, past.Follow = audit.MaxTail, false
		var newest []string
		var reached time.Time
		err := next(replay(past, func(m any) error {
			set, lines := current(), linesOf(m.(*Resp))
			for _, line := range *lines {
				if at := audit.TimeOf(line); at.After(reached) {
					reached = at
				}
				if _, sees := lineFor(set, line); sees { // send withholds the versions
					newest = append(newest, line)
					newest = newest[max(0, len(newest)-int(req.Tail)):]
				}
			}
			*lines = nil
			return send(m) // its warnings
		}))
		for i := 0; err == nil && i < len(newest); i++ {
			m := new(Resp)
			*linesOf(m) = newest[i : i+1]
			err = send(m)
		}
		if err != nil || !req.Follow {
			return err
		}
		if req.Tail = 0; !reached.IsZero() {
			req.Since = timestamppb.New(reached.Add(time.Nanosecond))
		}
		return next(replay(req, send))
	}}
}

type events = adminv1.ListEventsResponse

// listEvents reads full pages until it has enough, or has made a bounded effort. A short page is allowed.
func listEvents(set scope.Set, req *adminv1.ListEventsRequest,
	next func(*adminv1.ListEventsRequest) (*events, error)) (*events, error) {
	const usual, full, rounds = 50, 500, 8
	limit := int(cmp.Or(req.Limit, usual))
	if limit > full {
		return nil, fmt.Errorf("%w: too many events requested (%d, the limit is %d)", identity.ErrInvalid, limit, full)
	}
	sees := func(e *adminv1.Event) bool { return seesEvent(set, e) }
	var found []*adminv1.Event
	for round := 1; ; round++ {
		req.Limit = full
		page, err := next(req)
		if err != nil {
			return nil, err
		}
		// If the page has too many, read it again up to the last that fits, for a token that continues there.
		if fit := countUpTo(page.Events, limit-len(found), sees); fit < len(page.Events) {
			req.Limit = uint32(fit)
			if page, err = next(req); err != nil {
				return nil, err
			}
		}
		restrictEvents(set, &page.Events)
		found = append(found, page.Events...)
		if len(found) >= limit || page.NextPageToken == "" || round == rounds {
			page.Events = found[:min(len(found), limit)]
			return page, nil
		}
		req.PageToken = page.NextPageToken
	}
}

// countUpTo returns the length of the longest beginning of a list in which at most n items pass.
func countUpTo[T any](items []T, n int, pass func(T) bool) int {
	for i, item := range items {
		if pass(item) {
			if n--; n < 0 {
				return i
			}
		}
	}
	return len(items)
}
