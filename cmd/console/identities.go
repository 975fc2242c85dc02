package console

import (
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func loadIdentity(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	return adminv1.NewInsightClient(r.conn).DescribeIdentity(ctx, &adminv1.DescribeIdentityRequest{Id: id})
}

// A listing is one page of a list.
type listing[T any] struct {
	Rows  []T
	Pager pager
	// Filtered says that an empty page does not mean an empty cluster.
	Filtered bool
	Gaps     []string
}

type entryRow struct {
	*adminv1.Entry
	Workloads uint64
	Unused    bool // every member says so
}

// loadEntries keeps the member's order, which is by the entries' IDs, because no other order would hold across pages.
func loadEntries(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewAdminClient(r.conn).ListEntries(ctx,
		&adminv1.ListRequest{PageSize: pageRows, PageToken: r.field("after")})
	if err != nil {
		return nil, err
	}
	req := &adminv1.CountHoldersRequest{}
	for _, e := range res.Entries {
		req.Entries = append(req.Entries, e.Id)
	}
	held, err := adminv1.NewLiveClient(r.conn).CountHolders(ctx, req)
	out := listing[entryRow]{Pager: r.pager("entries", "after", res.NextPageToken), Gaps: held.GetGaps()}
	if err != nil {
		out.Gaps = []string{"Workloads are not counted. " + explain(err).Title + "."}
	}
	for i, e := range res.Entries {
		row := entryRow{Entry: e}
		if i < len(held.GetWorkloads()) {
			row.Workloads, row.Unused = held.Workloads[i], held.Workloads[i] == 0 && len(out.Gaps) == 0
		}
		out.Rows = append(out.Rows, row)
	}
	return out, nil
}

func loadEntry(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	entry, err := adminv1.NewAdminClient(r.conn).GetEntry(ctx, &adminv1.NameRequest{Name: id})
	return entry, r.whyGone(ctx, "entry", id, err)
}

func loadAgents(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewAdminClient(r.conn).ListAgents(ctx,
		&adminv1.ListRequest{PageSize: pageRows, PageToken: r.field("after"), Status: true})
	links := r.pager("agents", "after", res.GetNextPageToken())
	return listing[*adminv1.Agent]{Rows: res.GetAgents(), Pager: links}, err
}

func loadAgent(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	return adminv1.NewAdminClient(r.conn).GetAgent(ctx, &adminv1.NameRequest{Name: id})
}

func loadFederations(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewFederationClient(r.conn).ListFederations(ctx, &adminv1.Empty{})
	rows, next := window(res.GetFederations(), r.field("skip"), pageRows)
	return listing[*adminv1.FederationRelationship]{Rows: rows, Pager: r.pager("federation", "skip", next)}, err
}
