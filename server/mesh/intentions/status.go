package intentions

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

const (
	maxStatuses = 500             // rules in one call
	agentChunk  = 500             // agents in one message
	statusTime  = 3 * time.Second // after which a member counts as silent
)

// progress is how far a rule has got to an agent. An agent that changed its member is known to several, and the
// highest value counts.
type progress uint8

const (
	unconcerned progress = iota
	away
	waiting
	delivered
)

// deliveries merges the members' answers, in one byte for each rule and agent.
type deliveries struct {
	numbers map[string]int        // of the agents, by ID
	rules   map[string][]progress // by the rule's ID and the agent's number
}

func (d *deliveries) add(_ string, part *memberv1.DeliveriesResponse) {
	row := d.rules[part.Id]
	for _, a := range part.Agents {
		n, known := d.numbers[a.Id]
		if !known {
			n = len(d.numbers)
			d.numbers[a.Id] = n
		}
		p := away
		if a.Has {
			p = delivered
		} else if a.Connected {
			p = waiting
		}
		row = append(row, make([]progress, max(0, n+1-len(row)))...)
		row[n] = max(row[n], p)
	}
	d.rules[part.Id] = row
}

// count fills in the statuses.
func (d *deliveries) count(statuses []*adminv1.IntentionStatusResponse_Status) {
	agents := slices.Sorted(maps.Keys(d.numbers))
	for _, st := range statuses {
		row := d.rules[st.Id]
		for _, id := range agents {
			n := d.numbers[id]
			if n >= len(row) || row[n] == unconcerned {
				continue
			}
			st.Agents++
			if row[n] == away {
				st.Disconnected++
			}
			if row[n] == delivered {
				st.Delivered++
			} else if len(st.Waiting) < maxNamed {
				st.Waiting = append(st.Waiting, id)
			}
		}
	}
}

// IntentionStatus asks every member which agents have the rules.
func (s *Service) IntentionStatus(ctx context.Context,
	req *adminv1.IntentionStatusRequest) (*adminv1.IntentionStatusResponse, error) {
	if err := checkStatusCount(len(req.Ids)); err != nil {
		return nil, err
	}
	resp, ask := &adminv1.IntentionStatusResponse{}, &memberv1.DeliveriesRequest{Revisions: map[string]uint64{}}
	warningsOf := s.cfg.Planner.RuleWarnings()
	for _, id := range req.Ids {
		if r, ok := s.cfg.State.Intention(id); ok && ask.Revisions[id] == 0 {
			ask.Revisions[id] = r.Revision
			resp.Statuses = append(resp.Statuses, &adminv1.IntentionStatusResponse_Status{
				Id: id, Revision: r.Revision, BeatenBy: s.cfg.Planner.BeatenBy(r),
				Warnings: warningsOf(r),
			})
		}
	}
	if len(resp.Statuses) == 0 {
		return resp, nil
	}
	all := deliveries{numbers: map[string]int{}, rules: map[string][]progress{}}
	resp.SilentMembers = s.askDeliveries(ctx, ask, all.add)
	all.count(resp.Statuses)
	return resp, nil
}

func (s *Service) askDeliveries(ctx context.Context, req *memberv1.DeliveriesRequest,
	take func(member string, part *memberv1.DeliveriesResponse)) peers.Silent {
	return peers.Question[memberv1.DeliveriesRequest, memberv1.DeliveriesResponse]{
		Method: memberv1.Rules_Deliveries_FullMethodName, Handler: s.Deliveries, Limit: statusTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, take)
}

func checkStatusCount(n int) error {
	if n > maxStatuses {
		return fmt.Errorf("%w: status requested for too many intentions in one call (%d, the limit is %d)",
			identity.ErrInvalid, n, maxStatuses)
	}
	return nil
}

// Deliveries says which of this member's agents have the rules, or a revocation.
func (s *Service) Deliveries(req *memberv1.DeliveriesRequest,
	stream grpc.ServerStreamingServer[memberv1.DeliveriesResponse]) error {
	if req.Revocation != 0 {
		return s.sendEnforcement(stream.Context(), req.Revocation, stream.Send)
	}
	if err := checkStatusCount(len(req.Revisions)); err != nil {
		return err
	}

	for id, revision := range req.Revisions {
		r, ok := s.cfg.State.Intention(id)
		if !ok {
			continue // it was deleted meanwhile
		}
		for chunk := range slices.Chunk(s.cfg.Delivery(r.To, revision), agentChunk) {
			part := &memberv1.DeliveriesResponse{Id: id}
			for _, d := range chunk {
				part.Agents = append(part.Agents,
					&memberv1.DeliveriesResponse_Agent{Id: d.Agent, Has: d.Has, Connected: d.Connected})
			}
			if err := stream.Send(part); err != nil {
				return err
			}
		}
	}
	return nil
}
