package providers

import (
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/txn"
)

// Cleaner rewrites providers and Kubernetes clusters whose files an earlier release stored with more than public keys.
// A Cleaner belongs to one goroutine of the leader.
type Cleaner struct {
	RPC       *rpc.Server
	Providers Store
	State     interface {
		State
		PutKubeCluster(ctx context.Context, k identity.KubeCluster, replace bool) (identity.KubeCluster, error)
	}

	clean map[txn.Record]bool // so that no file is parsed twice
}

// Clean rewrites each such record, unless somebody changes it meanwhile.
func (c *Cleaner) Clean(ctx context.Context) error {
	var errs []error
	before := c.clean
	c.clean = map[txn.Record]bool{}
	visit := func(r txn.Record, keys pubkeys.Keys, rewrite func(context.Context, pubkeys.Keys) error) {
		if before[r] || keys.Equal(keys.Cleaned()) {
			c.clean[r] = true
		} else if err := rewrite(txn.Require(ctx, []txn.Record{r}), keys.Cleaned()); err != nil {
			errs = append(errs, fmt.Errorf("%s %s: %w", r.Kind, r.Key, err))
		}
	}
	for _, k := range c.State.KubeClusters() {
		visit(txn.Record{Kind: "kube_clusters", Key: k.Name, Revision: k.Revision}, pubkeys.OfKube(&k),
			func(ctx context.Context, keys pubkeys.Keys) error {
				k.CAPEM, k.JWKS = keys.CA, keys.JWKS
				req := api.KubeClusterToWire(&k)
				req.Replace = true
				return c.RPC.AsSelf(ctx, adminv1.Admin_AddKubeCluster_FullMethodName, req,
					func(ctx context.Context) (any, error) { return c.State.PutKubeCluster(ctx, k, true) })
			})
	}
	for _, p := range c.Providers.Providers() {
		visit(txn.Record{Kind: "providers", Key: p.Name, Revision: p.Revision}, pubkeys.OfProvider(&p),
			func(ctx context.Context, keys pubkeys.Keys) error {
				p.CAPEM, p.JWKS = keys.CA, keys.JWKS
				return c.RPC.AsSelf(ctx, adminv1.Providers_AddProvider_FullMethodName, Request(&p, true),
					func(ctx context.Context) (any, error) { return c.Providers.PutProvider(ctx, p, true) })
			})
	}
	return errors.Join(errs...)
}

// examineExposed reports the private keys that were stored.
func (s *Service) examineExposed(x *checks.Report) {
	report := func(where place.Place, readers, group string) {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  where,
			Problem: "a private key was stored with the certificates or public keys, and must be replaced. " +
				"The key is no longer served, but " + readers + " could read it, and exports, backups and data " +
				"directories may contain it",
			Remedy: "replace the key where it is used, and revoke its certificate. Then repeat \"countersign " +
				group + " add\" with --replace --key-replaced",
		})
	}
	for _, k := range s.cfg.State.KubeClusters() {
		if pubkeys.OfKube(&k).Exposed() {
			report(place.KubeCluster(k.Name), "every admin", "kube")
		}
	}
	for _, p := range s.cfg.Store.Providers() {
		readers := "every admin"
		if p.Login != nil {
			readers = "anyone who can reach a member"
		}
		if pubkeys.OfProvider(&p).Exposed() {
			report(place.Provider(p.Name), readers, "idp")
		}
	}
}
