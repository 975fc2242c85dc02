package kube

import (
	"context"
	"errors"

	"countersign.io/countersign/identity"
)

// reviewJoined asks a joined cluster's API server about a token that its keys have signed. Only the API server knows
// that the service account was deleted. Its refusal counts. Without an answer the keys decide alone, so that pods keep
// their identities while the cluster's API server is out of the members' reach.
func (c *cluster) reviewJoined(ctx context.Context, t *token) error {
	a := c.api
	if failed := a.joined.reviewFailed.Load(); failed != nil && a.cfg.Now().Sub(*failed).Abs() < a.cfg.FetchInterval {
		return nil // an API server that hangs must not delay every pod
	}
	rctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout/2) // a lookup of the pod may follow
	defer cancel()
	err := c.review(rctx, t)
	if !errors.Is(err, identity.ErrUnavailable) || ctx.Err() != nil {
		return err
	}
	now := a.cfg.Now()
	a.joined.reviewFailed.Store(&now)
	a.cfg.Log.Debug("TokenReview failed; relying on the token's signature", "cluster", c.Name, "error", err)
	return nil
}
