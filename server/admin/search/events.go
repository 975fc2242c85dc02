package search

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
)

const (
	// effort is how many bytes of its log a member searches for one call: about 100,000 records.
	effort = 64 << 20
	// maxAnswer bounds the bytes of the events in one message.
	maxAnswer = 1 << 20
	// maxQuery bounds the bytes of a request, so that it fits into a call to another member.
	maxQuery = 8 << 10
)

type seenEvents = memberv1.SeenEventsResponse

// ListEvents merges the newest matching records of all members.
func (s *Service) ListEvents(ctx context.Context, req *adminv1.ListEventsRequest) (*adminv1.ListEventsResponse, error) {
	if _, err := parseEventQuery(req); err != nil {
		return nil, err
	}
	from, err := parsePageToken(req.PageToken)
	if err != nil {
		return nil, err
	}
	req = proto.CloneOf(req)
	req.PageToken = ""
	return s.collectEvents(ctx, req, from), nil
}

func parseEventQuery(req *adminv1.ListEventsRequest) (q audit.Back, err error) {
	if n := len(req.GetActions()); n > 64 || proto.Size(req) > maxQuery {
		return q, fmt.Errorf("%w: the query is too large (size in bytes: %d, actions to filter by: %d). The limits "+
			"are %d bytes and 64 actions",
			identity.ErrInvalid, proto.Size(req), n, maxQuery)
	}
	q = audit.Back{Effort: effort, Filter: audit.Filter{
		Since: api.TimeFromWire(req.GetSince()), Until: api.TimeFromWire(req.GetUntil()),
		Outcome: audit.Outcome(req.GetOutcome()), Who: req.GetWho(), Subject: req.GetSubject(),
		Identity: req.GetIdentity(),
	}}
	for _, a := range req.GetActions() {
		q.Actions = append(q.Actions, audit.Action(a))
	}
	if req.GetWithoutReads() {
		q.Routine = rpc.Reads()
		maps.DeleteFunc(q.Routine, func(a audit.Action, _ bool) bool { return !strings.HasPrefix(string(a), "admin.") })
	}
	q.Limit, err = limitOf(req.GetLimit(), 50, 500)
	return q, err
}

// positions says, for each member with more to read, below which record that goes on. nil is the newest of all members.
type positions map[string]uint64

func (p positions) token() string {
	v := url.Values{}
	for member, before := range p {
		v.Set(member, strconv.FormatUint(before, 10))
	}
	return v.Encode()
}

func parsePageToken(token string) (positions, error) {
	if token == "" {
		return nil, nil
	}
	values, err := url.ParseQuery(token)
	p := positions{}
	for member := range values {
		if p[member], _ = strconv.ParseUint(values.Get(member), 10, 64); p[member] == 0 {
			delete(p, member)
		}
	}
	if err != nil || p.token() != token {
		return nil, fmt.Errorf("%w: the page token is not valid. Start again without a page token",
			identity.ErrInvalid)
	}
	return p, nil
}

// collectEvents takes a valid query. A member that does not answer is a gap, and is missing from the later pages too.
func (s *Service) collectEvents(ctx context.Context, req *adminv1.ListEventsRequest,
	from positions) *adminv1.ListEventsResponse {
	q, _ := parseEventQuery(req)
	lookup, endLookup := peers.WithinDeadline(ctx, askTime/2)
	defer endLookup()
	people := s.cfg.Logs.Aliases(lookup, q.Who, q.Subject)
	ask := &memberv1.SeenEventsRequest{Query: req, Before: from, WhoAlso: people.Who, SubjectAlso: people.Subject}
	answers := map[string]*seenEvents{}
	silent := peers.Question[memberv1.SeenEventsRequest, seenEvents]{
		Method: memberv1.Events_SeenEvents_FullMethodName, Handler: s.SeenEvents, Limit: askTime,
		Skip: func(member string) bool { return from != nil && from[member] == 0 },
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, ask, func(member string, part *seenEvents) { answers[member] = part })
	resp := merge(answers, q.Limit)
	since := q.Since
	if resp.NextPageToken != "" { // the later pages say what they lack themselves
		since = resp.SearchedTo.AsTime()
	}
	resp.Gaps = slices.Concat(resp.Gaps, people.Gaps, s.cfg.Logs.Missing(since), silent.Gaps("its records are missing"))
	names := nodenames.ForCaller(ctx, s.cfg.State)
	for _, e := range resp.Events {
		e.TrustDomain = s.cfg.TrustDomain.Name()
		e.NodeNames = names.In(append([]string{e.Who}, e.Subjects...)...)
	}
	return resp
}

// merge takes the newest events of the answers, and keeps the order of each.
func merge(answers map[string]*seenEvents, limit int) *adminv1.ListEventsResponse {
	resp := &adminv1.ListEventsResponse{Members: slices.Sorted(maps.Keys(answers))}
	size := 0
	for len(resp.Events) < limit && size < maxAnswer {
		var newest *seenEvents
		for _, member := range resp.Members {
			a := answers[member]
			if len(a.Events) > 0 &&
				(newest == nil || a.Events[0].Time.AsTime().After(newest.Events[0].Time.AsTime())) {
				newest = a
			}
		}
		if newest == nil {
			break
		}
		size += proto.Size(newest.Events[0])
		resp.Events, newest.Events = append(resp.Events, newest.Events[0]), newest.Events[1:]
	}
	next := positions{}
	for _, member := range resp.Members {
		a := answers[member]
		if a.Gap != "" {
			resp.Gaps = append(resp.Gaps, peers.Gap(member, rpc.ShortText(a.Gap)))
		}
		if len(a.Events) > 0 {
			a.Next, a.Reached = a.Events[0].Seq+1, a.Events[0].Time
		}
		if a.Next == 0 {
			continue
		}
		if next[member] = a.Next; a.Reached.AsTime().After(resp.SearchedTo.AsTime()) {
			resp.SearchedTo = a.Reached
		}
	}
	resp.NextPageToken = next.token()
	return resp
}

// SeenEvents sends this member's newest matching records.
func (s *Service) SeenEvents(req *memberv1.SeenEventsRequest, stream grpc.ServerStreamingServer[seenEvents]) error {
	q, err := parseEventQuery(req.Query)
	if err != nil {
		return err
	}
	logsearch.Aliases{Who: req.WhoAlso, Subject: req.SubjectAlso}.AddTo(&q.Filter)
	q.Before = req.Before[s.cfg.MemberID]
	return stream.Send(s.ownEvents(stream.Context(), q))
}

func (s *Service) ownEvents(ctx context.Context, q audit.Back) *seenEvents {
	names := nodenames.New(s.cfg.State)
	logsearch.Aliases{Who: names.Aliases(q.Who), Subject: names.Aliases(q.Subject)}.AddTo(&q.Filter)
	var found audit.Found
	err := s.logScans.take(ctx)
	if err == nil {
		found, err = s.cfg.Audit.Newest(ctx, q)
		s.logScans.release()
	}
	out, size := &seenEvents{Next: found.Next, Reached: api.TimeToWire(found.Reached)}, 0
	switch {
	case errors.Is(err, identity.ErrPrecondition):
		out.Gap = "audit files are turned off (audit.file.off), so its records are missing"
	case errors.Is(err, context.DeadlineExceeded):
		out.Gap = "searching its audit log timed out. Try again"
	case err != nil:
		out.Gap = "cannot read all of its audit log: " + checks.Reason(err)
	case found.Next != 0 && len(found.Records) < q.Limit:
		out.Gap = "its audit log was only searched back to " + found.Reached.UTC().Format(time.RFC3339) + ". To " +
			"search the whole log, run: `countersign audit query`"
	}
	for _, r := range found.Records {
		e := eventToWire(r)
		out.Events = append(out.Events, e)
		if size += proto.Size(e); size >= maxAnswer {
			out.Next, out.Reached = e.Seq, e.Time
			break
		}
	}
	return out
}

func eventToWire(r *audit.Record) *adminv1.Event {
	e := &adminv1.Event{
		Member: r.Member, Seq: r.Seq, Time: api.TimeToWire(r.Time), Action: string(r.Action),
		Outcome: string(r.Outcome), RequestId: r.RequestID, Who: cmp.Or(r.Who.ID, r.Who.Address), WhoKind: r.Who.Kind,
		Subjects: r.Subjects, Workload: r.Workload, Entry: r.Entry, Serial: r.Serial,
		NotAfter: api.TimeToWire(r.NotAfter), Audience: r.Audience, Count: r.Count, Reason: r.Reason,
		Details: map[string]string{},
	}
	if r.Who.UID != "" {
		e.Who = "uid " + r.Who.UID
	}
	for _, d := range r.Details {
		e.Details[d.Key] = d.Value
	}
	if r.Revision != 0 && !r.NotAfter.IsZero() {
		e.Details[revisionKey] = strconv.FormatUint(r.Revision, 10)
	}
	return e
}
