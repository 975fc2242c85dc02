package aggregate

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

// Query says which running workloads to count. An empty field counts nothing.
type Query struct {
	Entry     string
	Selectors []identity.Selector
	Agent     string
}

// Counts answers a Query.
type Counts struct {
	Holders     int      // workloads that have an SVID from the entry
	Matches     int      // workloads that have all the selectors
	Served      int      // workloads of the agent
	ConnectedTo []string // the members of the agent
	Silent      []string // the members that did not answer, each with the reason
}

// Gap ends a sentence about the counts with what they lack. It is empty if all members have answered.
func (c Counts) Gap() string {
	if len(c.Silent) == 0 {
		return ""
	}
	return ", not counting the agents connected to " + strings.Join(c.Silent, ", ")
}

// Count counts running workloads at all members.
func (s *Service) Count(ctx context.Context, q Query) Counts {
	req := &memberv1.OwnCountsRequest{Entry: q.Entry, Agent: q.Agent, Selectors: api.SelectorsToWire(q.Selectors)}
	type part = memberv1.WorkloadCounts
	var sum Counts
	sum.Silent = peers.Question[memberv1.OwnCountsRequest, part]{
		Method: memberv1.Gather_OwnCounts_FullMethodName, Handler: s.OwnCounts, Limit: askTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(member string, p *part) {
		sum.Holders += int(p.Holders)
		sum.Matches += int(p.Matches)
		if p.Connected {
			sum.Served = max(sum.Served, int(p.Served)) // an agent that moves is briefly at two members
			sum.ConnectedTo = append(sum.ConnectedTo, member)
		}
	})
	slices.Sort(sum.ConnectedTo)
	return sum
}

// OwnCounts is this member's answer to Count.
func (s *Service) OwnCounts(req *memberv1.OwnCountsRequest,
	stream grpc.ServerStreamingServer[memberv1.WorkloadCounts]) error {
	q := Query{Entry: req.Entry, Agent: req.Agent}
	for _, sel := range req.Selectors {
		q.Selectors = append(q.Selectors, identity.Selector(sel))
	}

	out := &memberv1.WorkloadCounts{}
	if q.Entry != "" {
		out.Holders = uint32(s.cfg.Workloads.CountHolders(q.Entry))
	}
	if len(q.Selectors) > 0 {
		out.Matches = uint32(s.cfg.Workloads.CountWorkloads(q.Selectors))
	}
	if q.Agent != "" {
		st := s.cfg.Workloads.AgentStatus(q.Agent)
		out.Connected, out.Served = st.Connected, uint32(st.Workloads)
	}
	return stream.Send(out)
}
