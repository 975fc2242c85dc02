package downstreams

import (
	"context"
	"sync"
	"time"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/server/calls/peers"
)

// Each of these waits includes the next: for the members, for their sites, and in a site for its agents.
const (
	membersTime = 3500 * time.Millisecond
	sitesTime   = 3 * time.Second
	agentsTime  = 2 * time.Second
)

// Enforcement asks the sites, through all members, who enforces the revocations up to a log index. The result has the
// IDs of the connected sites, with nil for one that did not answer.
func (s *Service) Enforcement(ctx context.Context, index uint64) map[string]*downstreamv1.Enforcement {
	all, _ := s.askMembers(ctx, index)
	return all
}

func (s *Service) askMembers(ctx context.Context,
	index uint64) (all map[string]*downstreamv1.Enforcement, silent []string) {
	all = map[string]*downstreamv1.Enforcement{}
	req := &memberv1.AskSitesRequest{Revision: index}
	silent = peers.Question[memberv1.AskSitesRequest, memberv1.SiteAnswer]{
		Method: memberv1.Sites_AskSites_FullMethodName, Handler: s.AskSites, Limit: membersTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Cluster, req, func(_ string, a *memberv1.SiteAnswer) {
		// A site whose leader has changed may have two streams. The worse answer counts.
		if old := all[a.Id]; old == nil || a.Enforcement.GetBehind() > old.Behind {
			all[a.Id] = a.Enforcement
		}
	})
	return all, silent
}

// AskSites is this member's answer to Enforcement.
func (s *Service) AskSites(req *memberv1.AskSitesRequest, stream memberv1.Sites_AskSitesServer) error {
	if req.Revision == onlyStreams {
		return s.listStreams(stream.Send)
	}
	ctx, cancel := peers.WithinDeadline(stream.Context(), sitesTime)
	defer cancel()
	if err := s.await(ctx, func() bool { return s.cfg.State.Revision() >= req.Revision }); err != nil {
		return err
	}
	var answers []*memberv1.SiteAnswer
	var asking sync.WaitGroup
	s.mu.Lock()
	for id, links := range s.links {
		for _, k := range links {
			a := &memberv1.SiteAnswer{Id: id}
			answers = append(answers, a)
			asking.Go(func() { a.Enforcement = k.ask(ctx) })
		}
	}
	s.mu.Unlock()
	asking.Wait()
	for _, a := range answers {
		if err := stream.Send(a); err != nil {
			return err
		}
	}
	return nil
}

// enforcement is a site's answer about all that it has adopted.
func (s *Service) enforcement(ctx context.Context, question uint64) *downstreamv1.Enforcement {
	ctx, cancel := context.WithTimeout(ctx, agentsTime)
	defer cancel()
	index := uint64(1) // Enforcers takes no zero
	for r := range s.cfg.State.Revocations().All() {
		if r.Upstream != nil {
			index = max(index, r.LogIndex())
		}
	}
	e := s.cfg.Enforcers(ctx, index)
	return &downstreamv1.Enforcement{
		Question: question, Agents: uint32(e.Agents), Proxies: uint32(e.Proxies),
		Behind: uint32(e.BehindCount + len(e.SilentMembers)),
	}
}
