package console

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// overviewRows is the length of the first screen's lists.
const overviewRows = 8

// refusalRecords is how many of the newest refusals are grouped.
const refusalRecords = 200

func overviewPage() page {
	return page{path: "overview", title: "Overview", parts: []part{
		{
			name: "overview-findings", title: "Health", costly: true, load: loadHealth,
			on: []kind{onMembers, onAuthorities, onAgents, onKube, onFederation, onSeal, onDatabases, onTime},
		},
		{name: "overview-status", title: "Status", on: []kind{onMembers, onAgents, onTime}, load: loadOverviewStatus},
		{
			name: "overview-activity", title: "Activity", costly: true, load: loadOverviewActivity,
			on: []kind{onAudit, onRefusals, onAgents, onTime},
		},
		{
			name: "overview-members", title: "Members", half: true, on: []kind{onMembers, onTime},
			load: loadOverviewMembers,
		},
		{
			name: "overview-lagging", title: "Disconnected or outdated agents", half: true,
			on: []kind{onAgents, onAuthorities, onMembers, onTime}, load: loadOverviewLagging,
		},
		{
			name: "overview-authorities", title: "Authorities", half: true, on: []kind{onAuthorities, onRotation},
			load: loadOverviewAuthorities, outdated: awaitRotation,
		},
		{
			name: "overview-refusals", title: "Recent denials", half: true, on: []kind{onRefusals, onTime},
			load: loadOverviewRefusals,
		},
	}}
}

// overviewStatus is the status of the member that answers, and the health of all members.
type overviewStatus struct {
	*adminv1.StatusResponse
	Members, Healthy int
	Unhealthy        []*adminv1.ClusterStatusResponse_Member
	HealthUnknown    bool
}

func loadOverviewStatus(ctx context.Context, r request) (any, error) {
	c := adminv1.NewAdminClient(r.conn)
	own, err := c.Status(ctx, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	cluster, err := c.ClusterStatus(ctx, &adminv1.Empty{})
	s := overviewStatus{StatusResponse: own, Members: len(cluster.GetMembers())}
	s.HealthUnknown = err != nil // the part "Members" shows the error
	for _, m := range cluster.GetMembers() {
		if m.Healthy {
			s.Healthy++
		} else {
			s.Unhealthy = append(s.Unhealthy, m)
		}
	}
	return s, nil
}

func loadOverviewMembers(ctx context.Context, r request) (any, error) {
	return adminv1.NewAdminClient(r.conn).ClusterStatus(ctx, &adminv1.Empty{})
}

func loadOverviewLagging(ctx context.Context, r request) (any, error) {
	return adminv1.NewInsightClient(r.conn).ListLaggingAgents(ctx,
		&adminv1.ListLaggingAgentsRequest{Limit: overviewRows})
}

type overviewRefusals struct {
	*adminv1.ListEventsResponse
	Workloads, Admins refusalList
}

func loadOverviewRefusals(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewInsightClient(r.conn).ListEvents(ctx,
		&adminv1.ListEventsRequest{Outcome: "refused", Limit: refusalRecords})
	var workloads, admins []*adminv1.Event
	for _, e := range res.GetEvents() {
		if isAdminCommand(e) {
			admins = append(admins, e)
		} else {
			workloads = append(workloads, e)
		}
	}
	partial := res.GetNextPageToken() != ""
	out := overviewRefusals{res, groupRefusals(workloads, partial), groupRefusals(admins, partial)}
	groups := slices.Concat(out.Workloads.Groups, out.Admins.Groups)
	var unnamed []string
	for _, g := range groups {
		if g.NodeNames[g.Who] == "" {
			unnamed = append(unnamed, g.Who)
		}
	}
	names := r.agentNames(ctx, unnamed)
	for _, g := range groups {
		g.Caller = cmp.Or(g.NodeNames[g.Who], names[g.Who], g.Caller)
	}
	return out, err
}

// isAdminCommand also looks at the caller, because an admin who reads a secret has the same action as a workload.
func isAdminCommand(e *adminv1.Event) bool {
	group, _, _ := strings.Cut(e.Action, ".")
	return group == "admin" || group == "mint" || e.Action == "issue.person" ||
		e.WhoKind == "operator" || e.WhoKind == "admin"
}

type overviewAuthorities struct {
	Authorities []*adminv1.ListAuthoritiesResponse_Authority
	Running     []*adminv1.Rotation
	Failure     *failure          // of asking for the rotations
	Names       map[string]string // of the agents that they wait for, by ID
}

func loadOverviewAuthorities(ctx context.Context, r request) (any, error) {
	list, err := adminv1.NewAdminClient(r.conn).ListAuthorities(ctx, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	rotations, err := adminv1.NewTrustClient(r.conn).GetRotation(ctx, &adminv1.RotationRequest{})
	var awaited []string
	for _, rotation := range rotations.GetRotations() {
		for _, w := range rotation.GetGate().GetWaiting() {
			awaited = append(awaited, w.Name)
		}
	}
	return overviewAuthorities{
		Authorities: slices.DeleteFunc(list.Authorities,
			func(a *adminv1.ListAuthoritiesResponse_Authority) bool { return a.State == "revoked" }),
		Running: slices.DeleteFunc(rotations.GetRotations(),
			func(r *adminv1.Rotation) bool { return r.Phase == "done" || r.Phase == "rolledback" }),
		Failure: explain(err), Names: r.agentNames(ctx, awaited),
	}, nil
}

// awaitRotation returns when a running rotation has moved on. Whom it waits for is not part of the replicated state.
func awaitRotation(ctx context.Context, r request, data any) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	for _, shown := range data.(overviewAuthorities).Running {
		wg.Go(func() {
			defer cancel()
			stream, err := adminv1.NewTrustClient(r.conn).WatchRotation(ctx, &adminv1.RotationRequest{Kind: shown.Kind})
			for now := shown; err == nil && proto.Equal(now, shown); {
				now, err = stream.Recv()
			}
		})
	}
	<-ctx.Done()
	wg.Wait()
}
