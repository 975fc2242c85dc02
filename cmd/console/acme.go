package console

import (
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func loadACMEAccounts(ctx context.Context, r request) (any, error) {
	req := &adminv1.ListACMEAccountsRequest{After: r.field("after")}
	res, err := adminv1.NewACMEClient(r.conn).ListACMEAccounts(ctx, req)
	return struct {
		listing[*adminv1.ACMEAccount]
		Warnings []string
	}{
		withinPage(r, "acme", res.GetAccounts(), res.GetNext()),
		res.GetWarnings(),
	}, err
}
