package kube

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
)

const (
	notLoaded  = "this member has not loaded the registration yet"
	staticKeys = "it is registered with static keys, which only a token can test"
)

// ProbeCluster tests whether a pod's token could be verified now. ownToken is this member's own service account token
// if it runs in that cluster, and otherwise empty.
func (v *Verifier) ProbeCluster(ctx context.Context, name string, ownToken []byte) error {
	all := v.clusters.Load().all
	i := slices.IndexFunc(all, func(c *cluster) bool { return c.Name == name })
	if i < 0 {
		return probe.NotVerified.Because(notLoaded)
	}
	c := all[i]
	if c.fault != nil {
		return probe.Reported.On(c.fault)
	}
	if c.TokenReview {
		_ = c.api.checkReviewAccess(ctx) // Status has its result
	}
	if c.followsMembers() && len(c.api.issuers()) == 0 {
		_ = c.api.refreshIssuer(ctx) // findTwin needs it, and the member may have just started
	}
	err := cmp.Or(c.keys.probe(ctx), c.verifyOwnToken(ctx, ownToken), probe.Certain.On(c.outdatedKeys(v.cfg.Now())))
	if t, err := parseToken(ownToken); err == nil {
		v.ruleOutClones(ctx, c, t) // before any pod asks, and for those that have no token
	}
	for _, status := range v.Status() {
		switch {
		case status.Cluster != name:
		case status.Unverified != nil: // pods already get no SVIDs
			return probe.Reported.On(status.Unverified)
		default:
			err = cmp.Or(err, status.JWKSFault, status.APIFault)
		}
	}
	if err == nil && c.api == nil && c.hasFixedKeys() && len(ownToken) == 0 {
		return probe.NotVerified.Because(staticKeys)
	}
	return err
}

// verifyOwnToken finds keys that can be read, but are not those with which the cluster signs. The token is for another
// audience than a workload's, so only its signature and its issuer count.
func (c *cluster) verifyOwnToken(ctx context.Context, raw []byte) error {
	if len(raw) == 0 || c.keys == nil {
		return nil
	}
	t, err := parseToken(raw)
	if err != nil {
		return fmt.Errorf("this member's service account token at kubernetes.join_token_path is invalid: %w", err)
	}
	if len(c.keys.find(t.kid)) == 0 {
		_ = c.keys.renew(ctx) // Status has its result
	}
	if !c.keys.signed(t) {
		return fmt.Errorf("the cluster's keys do not verify this member's own service account token (key %s), so "+
			"the tokens of other pods will be rejected too. Register the keys that the cluster signs with",
			short(t.kid))
	}
	if slices.Contains(c.Issuers(), t.claims.Issuer) {
		return nil
	}
	return c.checkIssuer(ctx, t.claims.Issuer)
}

// ProbeProvider tests whether the keys of an identity provider can be fetched now.
func (v *Verifier) ProbeProvider(ctx context.Context, name string) error {
	switch p := v.providers.Load().byName[name]; {
	case p == nil:
		return probe.NotVerified.Because(notLoaded)
	case p.fault != nil:
		return probe.Certain.On(p.fault)
	case p.keys.url == "":
		return probe.NotVerified.Because(staticKeys)
	default:
		return p.keys.probe(ctx)
	}
}

// probe fetches the keys, unless they were just read. While all is well it bypasses renew, because it would use up
// the one fetch that a token with a new key may cause in each FetchInterval.
func (s *keySource) probe(ctx context.Context) error {
	if s == nil || s.url == "" {
		return nil
	}
	s.mu.Lock()
	neverRead := s.read.IsZero()
	s.mu.Unlock()
	if neverRead || s.fetched.lastError() != nil {
		return s.renew(ctx)
	}
	if !s.olderThan(s.cfg.FetchInterval) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.RequestTimeout)
	defer cancel()
	if _, err := s.fetch(ctx, forMember); err != nil {
		return fmt.Errorf("%w: fetching JWKS of %s: %v", identity.ErrUnavailable, s.owner(), err)
	}
	return nil
}
