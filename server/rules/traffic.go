package rules

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
)

const (
	// Reading the log takes a core, and each tally takes memory. A reader must not take either from issuance.
	maxScans       = 1
	maxCollections = 4
	trafficTime    = 10 * time.Minute // for callers without a shorter deadline
	sendTime       = time.Minute      // for a caller to take the answer
)

// ListTraffic adds up the connect records of all members.
func (s *Service) ListTraffic(req *adminv1.ListTrafficRequest,
	stream grpc.ServerStreamingServer[adminv1.ListTrafficResponse]) error {
	ask := &memberv1.SeenTrafficRequest{Since: req.Since, From: req.From, To: req.To}
	if _, err := parseTrafficRequest(ask); err != nil {
		return err
	}
	select {
	case s.collections <- struct{}{}:
		defer func() { <-s.collections }()
	default:
		return fmt.Errorf("%w: this member is collecting traffic for %d callers: try again, or another member",
			identity.ErrUnavailable, maxCollections)
	}
	all, gaps := s.collectTraffic(stream.Context(), ask)
	// Send waits for a caller that does not read, until this handler returns. Such a caller must not keep its slot.
	sent := make(chan error, 1)
	go func() {
		sent <- all.send(gaps, func(part []*meshv1.Traffic, gaps []string) error {
			return stream.Send(&adminv1.ListTrafficResponse{Traffic: part, Gaps: gaps})
		})
	}()
	select {
	case err := <-sent:
		return err
	case <-time.After(sendTime):
		return fmt.Errorf("%w: the caller did not read the traffic within %v", identity.ErrUnavailable, sendTime)
	}
}

func (s *Service) collectTraffic(ctx context.Context, ask *memberv1.SeenTrafficRequest) (all *tally, gaps []string) {
	ctx, cancel := withinDeadline(ctx, trafficTime)
	defer cancel()
	all = &tally{}
	silent := question[memberv1.SeenTrafficResponse]{
		own: func(send func(*memberv1.SeenTrafficResponse) error) error { return s.sendTraffic(ctx, ask, send) },
		other: func(c memberv1.RulesClient) (memberv1.Rules_SeenTrafficClient, error) {
			return c.SeenTraffic(ctx, ask)
		},
	}.askAll(ctx, &s.cfg, func(member string, part *memberv1.SeenTrafficResponse) {
		for _, t := range part.Traffic {
			all.add(api.TrafficFromWire(t))
		}
		for _, gap := range part.Gaps {
			gaps = append(gaps, "member "+member+": "+rpc.ShortText(gap))
		}
	})
	for _, member := range silent {
		gaps = append(gaps, "member "+member+": what its agents reported is missing")
	}
	slices.Sort(gaps)
	return all, gaps
}

func parseTrafficRequest(req *memberv1.SeenTrafficRequest) (filter, error) {
	if d := req.Since.AsDuration(); d <= 0 {
		return filter{}, fmt.Errorf("%w: since %v: want how far to look back, such as 24h", identity.ErrInvalid, d)
	}
	return parseFilter(req.From, req.To)
}

// SeenTraffic tells another member the sums of this member's connect records.
func (s *Service) SeenTraffic(req *memberv1.SeenTrafficRequest,
	stream grpc.ServerStreamingServer[memberv1.SeenTrafficResponse]) error {
	ctx := stream.Context()
	if _, err := s.cfg.CurrentMember(ctx, rpc.CallOf(ctx).Caller); err != nil {
		return err
	}
	return s.sendTraffic(ctx, req, stream.Send)
}

// sendTraffic sends as much as it can read in time, and says what is missing.
func (s *Service) sendTraffic(ctx context.Context, req *memberv1.SeenTrafficRequest,
	send func(*memberv1.SeenTrafficResponse) error) error {
	names, err := parseTrafficRequest(req)
	if err != nil {
		return err
	}
	ctx, cancel := withinDeadline(ctx, trafficTime)
	defer cancel()
	since := s.cfg.Now().Add(-req.Since.AsDuration())
	var gaps []string
	if start := s.logStart(ctx); start.After(since) {
		gaps = append(gaps, "its audit log reaches back only to "+start.UTC().Format(time.RFC3339))
	}
	own := &tally{}
	switch reached, err := s.scan(ctx, since, names, own); {
	case errors.Is(err, context.DeadlineExceeded):
		gaps = append(gaps, "it had no time to read its audit log beyond "+reached.UTC().Format(time.RFC3339)+
			": give a longer --timeout or a shorter --since")
	case errors.Is(err, identity.ErrPrecondition):
		gaps = append(gaps, "it keeps no audit files (audit.file.off), so what its agents reported is missing")
	case err != nil:
		gaps = append(gaps, "it cannot read all of its audit log: "+err.Error())
	}
	return own.send(gaps, func(part []*meshv1.Traffic, gaps []string) error {
		return send(&memberv1.SeenTrafficResponse{Traffic: part, Gaps: gaps})
	})
}

var errFound = errors.New("found")

// logStart returns the time of the oldest record. It is zero if the log cannot be read, which scan reports.
func (s *Service) logStart(ctx context.Context) (start time.Time) {
	err := s.cfg.QueryAudit(ctx, audit.Query{}, func(line []byte) error {
		r, err := audit.Parse(line)
		if err != nil {
			return nil
		}
		start = r.Time
		return errFound
	})
	if err == nil { // it is empty
		return s.cfg.Now()
	}
	return start
}

// scan adds the selected records to the tally, and returns the time of the last one that it read.
func (s *Service) scan(ctx context.Context, since time.Time, names filter, into *tally) (time.Time, error) {
	select {
	case s.scans <- struct{}{}:
		defer func() { <-s.scans }()
	case <-ctx.Done():
		return since, ctx.Err()
	}
	reached, repeated := since, newRepeats()
	q := audit.Query{Filter: audit.Filter{Since: since, Actions: []audit.Action{audit.Connect}}}
	err := s.cfg.QueryAudit(ctx, q, func(line []byte) error {
		r, err := audit.Parse(line)
		if err != nil {
			return err
		}
		reached = r.Time
		t, ok := audit.TrafficOf(&r.Event)
		if ok && names.to.Matches(t.To) && (names.from.Matches(t.From) || t.From == identity.Folded) &&
			!repeated.seen(r.Who.ID, r.Details.Get(audit.ReportKey), t.Flow) {
			into.add(t)
		}
		return nil
	})
	return reached, err
}
