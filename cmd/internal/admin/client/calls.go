package client

import (
	"context"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Limit sets the deadline of one call of an operation that makes any number of them.
type Limit func(context.Context) (context.Context, context.CancelFunc)

// Call makes one call within the limit.
func Call[Req, Res any](ctx context.Context, limit Limit,
	call func(context.Context, Req, ...grpc.CallOption) (Res, error), req Req) (Res, error) {
	ctx, cancel := limit(ctx)
	defer cancel()
	return call(ctx, req)
}

// ListSecrets reads all pages of the secrets below a prefix.
func ListSecrets(ctx context.Context, limit Limit, c adminv1.SecretsClient,
	prefix string) ([]*adminv1.SecretInfo, error) {
	var all []*adminv1.SecretInfo
	for req := (&adminv1.ListSecretsRequest{Prefix: prefix}); ; {
		res, err := Call(ctx, limit, c.ListSecrets, req)
		if err != nil {
			return nil, err
		}
		all, req.PageToken = append(all, res.Secrets...), res.NextPageToken
		if req.PageToken == "" {
			return all, nil
		}
	}
}
