package console

import (
	"cmp"
	"context"
	"fmt"
	"html/template"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/duration"
)

// An eventPage is one page of audit records.
type eventPage struct {
	*adminv1.ListEventsResponse
	Pager pager
	// Flags make "countersign audit query" select the same records.
	Flags []string
	// WithoutReads says that the reads of admins are left out.
	WithoutReads bool
	// Warnings name the parts of the filter that can match nothing.
	Warnings []string
}

// maxEvents is the most records that a member returns for one call.
const maxEvents = 500

// recordLink returns the page of one record. A request ID would not do, because an agent reports many calls in one
// request. Members search by time and not by number, so the link has both.
func recordLink(e *adminv1.Event) string {
	return link("record", "id", recordID(e), "time", e.Time.AsTime().Format(time.RFC3339Nano))
}

func recordID(e *adminv1.Event) string { return fmt.Sprintf("%d of %s", e.Seq, e.Member) }

func loadRecord(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	at, err := time.Parse(time.RFC3339, r.field("time"))
	if err != nil {
		return nil, fmt.Errorf("%w: the link to the record %s lacks a valid time. Find the record in the audit log",
			identity.ErrInvalid, id)
	}

	until := at.Add(time.Microsecond)
	p, err := r.events(ctx, "record",
		&adminv1.ListEventsRequest{Since: timestamppb.New(at), Until: timestamppb.New(until), Limit: maxEvents})
	if err != nil {
		return nil, err
	}
	var parts []*adminv1.Event // a long record continues in others
	for _, row := range joinParts(p.Events) {
		if slices.ContainsFunc(row.Records, func(e *adminv1.Event) bool { return recordID(e) == id }) {
			parts = row.Records
		}
	}
	p.Events = parts
	p.Flags = []string{"--since", at.Format(time.RFC3339Nano), "--until", until.Format(time.RFC3339Nano)}
	return p, nil
}

func (r request) events(ctx context.Context, path string, req *adminv1.ListEventsRequest) (eventPage, error) {
	req.Limit, req.PageToken = cmp.Or(req.Limit, pageRows), r.field("after")
	res, err := adminv1.NewInsightClient(r.conn).ListEvents(ctx, req)
	p := eventPage{ListEventsResponse: res, Pager: r.pager(path, "after", res.GetNextPageToken())}
	for _, f := range [][2]string{
		{"--action", strings.Join(req.Actions, ",")}, {"--outcome", req.Outcome},
		{"--who", req.Who}, {"--on", req.Subject},
	} {
		if f[1] != "" {
			p.Flags = append(p.Flags, f[:]...)
		}
	}
	return p, err
}

// Command returns the command that prints these records in full.
func (p eventPage) Command() template.HTML { return command("audit query", p.Flags...) }

func loadAudit(ctx context.Context, r request) (any, error) {
	req := &adminv1.ListEventsRequest{
		Outcome: r.field("outcome"), Who: r.field("who"), Subject: r.field("on"),
		// As for --action, commas separate the actions, and the words between them describe one.
		Actions: strings.FieldsFunc(r.field("action"), func(c rune) bool { return c == ',' }),
	}
	var flags []string
	for _, bound := range []struct {
		key string
		to  **timestamppb.Timestamp
	}{{"since", &req.Since}, {"until", &req.Until}} {
		text := r.field(bound.key)
		if text == "" {
			continue
		}
		t, err := time.Parse(time.RFC3339, text)
		if d, notAgo := duration.Parse(text); notAgo == nil {
			t = time.Now().Add(-d)
		} else if err != nil {
			return nil, fmt.Errorf(
				"%w: %s %.40q must be a time such as 2027-01-31T12:00:00Z, or how long ago, such as 2h",
				identity.ErrInvalid, bound.key, text)
		}
		*bound.to, flags = timestamppb.New(t), append(flags, "--"+bound.key, text)
	}
	f, warnings := auditwords.Filter{
		Since: api.TimeFromWire(req.Since), Until: api.TimeFromWire(req.Until),
		Actions: req.Actions, Outcome: req.Outcome, Who: req.Who, On: req.Subject,
	}.Resolve(time.Now())
	req.Actions, req.Outcome, req.Who, req.Subject = f.Actions, f.Outcome, f.Who, f.On
	// The console's own reads would fill the page. Whoever asks for something gets all that matches.
	req.WithoutReads = req.Outcome+req.Who+req.Subject == "" && len(req.Actions) == 0
	p, err := r.events(ctx, "audit", req)
	mayBeMachine := identity.AgentName(req.Who, req.Subject) != ""
	if mayBeMachine && len(p.GetEvents()) == 0 {
		warnings = append(warnings, `a machine's name does not find what an evicted agent did. The same search with `+
			`"countersign audit query" gives you the agent's ID`)
	}
	p.Flags, p.WithoutReads, p.Warnings = append(p.Flags, flags...), req.WithoutReads, warnings
	return p, err
}

func loadAgentEvents(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	p, err := r.events(ctx, "agent", &adminv1.ListEventsRequest{Who: id, Actions: []string{"issue."}})
	if err != nil {
		return nil, err
	}
	// The member matches parts of names, so node-1 also finds node-10.
	p.Events = slices.DeleteFunc(p.Events, func(e *adminv1.Event) bool { return e.Who != id })
	return p, nil
}

func loadEntryEvents(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	p, err := r.events(ctx, "entry",
		&adminv1.ListEventsRequest{Subject: id, Actions: append([]string{"issue."}, changesOf("entry")...)})
	if err != nil {
		return nil, err
	}
	p.Events = slices.DeleteFunc(p.Events, func(e *adminv1.Event) bool {
		return e.Entry != id && !slices.Contains(e.Subjects, id)
	})
	return p, nil
}
