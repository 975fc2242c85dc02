package adminapi

import (
	"context"
	"slices"
	"sync"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/kube/kubejoin"
)

// assessJoined returns what is wrong with each joined cluster. Without such clusters, it asks nobody.
func (s *Service) assessJoined(ctx context.Context) map[string][]kubejoin.Finding {
	isJoined := func(k identity.KubeCluster) bool { return k.Joined() }
	if !slices.ContainsFunc(s.cfg.State.KubeClusters(), isJoined) {
		return nil
	}
	return s.cfg.Joined.Assess(ctx, kubejoin.Facts{
		Agents:   s.agentsByCluster(ctx),
		Sidecars: sync.OnceValue(func() []string { return s.sidecarClusters(ctx) }),
	})
}

func (s *Service) sidecarClusters(ctx context.Context) (names []string) {
	all, _ := s.cfg.Cluster.Health(ctx) // without an answer, none is known
	for _, info := range peers.InfosOf(all) {
		names = append(names, info.SidecarClusters...)
	}
	return names
}

// addJoined adds the findings about joined clusters to their statuses.
func (s *Service) addJoined(ctx context.Context, statuses []*adminv1.KubeClusterStatus) {
	findings := s.assessJoined(ctx)
	for _, st := range statuses {
		for _, messages := range [][]string{st.Problems, st.Warnings} {
			for i := range messages {
				messages[i] = s.cfg.Joined.CompleteJoins(messages[i])
			}
		}
		for _, f := range findings[st.Name] {
			if f.Blocks {
				st.Problems = append(st.Problems, f.Problem)
			} else {
				st.Warnings = append(st.Warnings, f.Problem)
			}
		}
	}
}

// completeJoins makes each "kube join" that a report suggests fit this installation.
func (s *Service) completeJoins(report *adminv1.ExamineResponse) {
	complete := s.cfg.Joined.CompleteJoins
	for _, f := range report.Findings {
		f.What, f.Todo = complete(f.What), complete(f.Todo)
	}
	for _, d := range report.Dependencies {
		d.Detail = complete(d.Detail)
	}
}

func (s *Service) agentsByCluster(ctx context.Context) map[string]kubejoin.Agents {
	ctx, cancel := peers.WithinDeadline(ctx, whereaboutsTime)
	defer cancel()
	census := s.cfg.Health.Census(ctx)
	all := map[string]kubejoin.Agents{}
	for _, a := range s.cfg.Access.ActiveAgents() {
		of, party := all[a.KubeCluster], census.Parties[a.ID]
		if party.Connected {
			of.Connected++
		}
		// A member that has just started has seen nobody before.
		of.LastSeen = times.Later(times.Later(of.LastSeen, census.Oldest), times.Later(a.AttestedAt, party.Seen))
		of.Partial = len(census.Failed) > 0
		all[a.KubeCluster] = of
	}
	return all
}
