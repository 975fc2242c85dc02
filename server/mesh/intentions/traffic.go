package intentions

import (
	"context"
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
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// Reading the log takes a core, and each tally takes memory. A reader must not take either from issuance.
	maxScans       = 1
	maxCollections = 4
	trafficTime    = time.Hour   // for callers without a shorter deadline
	sendTime       = time.Minute // for a caller to take the answer
	// turnTime is how long a member reads for one caller before the next has its turn. Package rpc ends a connection
	// between members soon after.
	turnTime = 50 * time.Second
)

type trafficPart = memberv1.SeenTrafficResponse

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
		return fmt.Errorf("%w: this member is already running %d traffic queries. Try again, or ask another member",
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
		return fmt.Errorf("%w: the client did not read the traffic results within %v",
			identity.ErrUnavailable, sendTime)
	}
}

func (s *Service) collectTraffic(ctx context.Context, ask *memberv1.SeenTrafficRequest) (all *tally, gaps []string) {
	all = &tally{}
	silent := peers.Question[memberv1.SeenTrafficRequest, trafficPart]{
		Method: memberv1.Rules_SeenTraffic_FullMethodName, Handler: s.SeenTraffic, Limit: trafficTime,
		Next: func(last *trafficPart) *memberv1.SeenTrafficRequest {
			if last.GetMore() == nil {
				return nil
			}
			return &memberv1.SeenTrafficRequest{Since: ask.Since, From: ask.From, To: ask.To, After: last.More}
		},
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, ask, func(member string, part *trafficPart) {
		for _, t := range part.Traffic {
			all.add(api.TrafficFromWire(t))
		}
		for _, gap := range part.Gaps {
			gaps = append(gaps, peers.Gap(member, rpc.ShortText(gap)))
		}
	})
	gaps = append(gaps, silent.Gaps("its agents' traffic reports are missing")...)
	gaps = append(gaps, s.cfg.Logs.Missing(s.cfg.Now().Add(-ask.Since.AsDuration()))...)
	slices.Sort(gaps)
	return all, slices.Compact(gaps)
}

func parseTrafficRequest(req *memberv1.SeenTrafficRequest) (filter, error) {
	if d := req.Since.AsDuration(); d <= 0 {
		return filter{}, fmt.Errorf("%w: since is %v, but must be a positive duration, such as 24h",
			identity.ErrInvalid, d)
	}
	return parseFilter(req.From, req.To)
}

// SeenTraffic sends the sums of as many of this member's connect records as it can read in one turn. It then says what
// is missing, or where to go on.
func (s *Service) SeenTraffic(req *memberv1.SeenTrafficRequest, stream grpc.ServerStreamingServer[trafficPart]) error {
	names, err := parseTrafficRequest(req)
	if err != nil {
		return err
	}
	r, end := &reading{names: names, repeats: newRepeats()}, &trafficPart{}
	end.Gaps, end.More = s.ScanLog(stream.Context(), Scan{
		Filter: audit.Filter{Since: s.cfg.Now().Add(-req.Since.AsDuration()), Actions: []audit.Action{audit.Connect}},
		After:  req.After, What: "traffic", Each: r.add,
	})
	err = r.sums.send(nil, func(part []*meshv1.Traffic, gaps []string) error {
		return stream.Send(&trafficPart{Traffic: part, Gaps: gaps})
	})
	if err != nil {
		return err
	}
	return stream.Send(end)
}

// reading is one turn of reading the audit log.
type reading struct {
	names   filter
	repeats *repeats
	sums    tally
}

// mayMatch also accepts a flow whose record is too coarse to tell.
func (f filter) mayMatch(flow *identity.Flow) bool {
	from, to := mesh.Ends(flow)
	return (f.from.Matches(from) || from == identity.Folded) &&
		(f.to.Matches(string(to)) || to.Matches(string(f.to)))
}

func (r *reading) add(record *audit.Record) {
	t, ok := audit.TrafficOf(&record.Event)
	if ok && r.names.mayMatch(&t.Flow) && !r.repeats.seen(record.Who.ID, record.Details.Get(audit.ReportKey), t.Flow) {
		r.sums.add(t)
	}
}
