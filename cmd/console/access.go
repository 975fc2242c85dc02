package console

import (
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// withinPage pages within one of the member's pages, whose size cannot be chosen. next is the member's token.
func withinPage[T any](r request, path string, all []T, next string) listing[T] {
	rows, skip := window(all, r.field("skip"), pageRows)
	if skip != "" {
		next = r.field("after")
	}
	return listing[T]{Rows: rows, Pager: r.pager(path, "after", next, "skip", skip)}
}

func loadRevocations(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewRevocationsClient(r.conn).ListRevocations(ctx,
		&adminv1.ListRevocationsRequest{PageToken: r.field("after")})
	shown := withinPage(r, "revocations", res.GetRevocations(), res.GetNextPageToken())
	var ids []string
	for _, row := range shown.Rows {
		ids = append(ids, row.SpiffeId)
	}
	return revocationList{shown, r.agentNames(ctx, ids)}, err
}

type revocationList struct {
	listing[*adminv1.Revocation]
	Names map[string]string // of agents, by ID
}

func loadScopes(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewScopesClient(r.conn).ListScopes(ctx, &adminv1.ListScopesRequest{PageToken: r.field("after")})
	return withinPage(r, "teams", res.GetScopes(), res.GetNextPageToken()), err
}

func loadRoleBindings(ctx context.Context, r request) (any, error) {
	res, err := adminv1.NewRolesClient(r.conn).ListRoleBindings(ctx, &adminv1.ListRoleBindingsRequest{})
	rows, next := window(res.GetBindings(), r.field("bindings"), pageRows)
	return listing[*adminv1.RoleBinding]{Rows: rows, Pager: r.pager("teams", "bindings", next)}, err
}
