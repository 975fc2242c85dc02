package kube

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"k8s.io/client-go/rest"

	"countersign.io/countersign/identity"
)

// fetchReason says on whose initiative keys are fetched. Anybody can show a token, so a caller must not be able to make
// a member contact the issuer of a cluster that is registered with a kubeconfig.
type fetchReason int

const (
	forCaller fetchReason = iota
	forMember
)

// issuerFetches is how often such an issuer is asked in each RefreshInterval.
const issuerFetches = 10

var errAwaitsIssuer = errors.New("only the cluster's issuer publishes its keys, and this member's next regular fetch " +
	"from the issuer is still to come")

// signingKeys returns the API server's keys if they include the one that signed the members' own token. Otherwise it
// returns the issuer's: some clusters of EKS sign with keys that only their issuer publishes.
func signingKeys(ctx context.Context, k *identity.KubeCluster, ownToken []byte, published keySet) (keySet, error) {
	t, _ := newToken(ownToken)
	if t == nil {
		return published, nil
	}
	if _, ok := t.decodeHeader(); !ok || len(published[t.kid]) > 0 {
		return published, nil
	}
	keys, err := issuerKeys(ctx, k)
	if err == nil && len(keys[t.kid]) == 0 {
		err = errors.New("the key that signs service account tokens is missing from the OIDC issuer's JWKS")
	}
	if err != nil {
		return nil, fmt.Errorf("the API server does not publish its signing key %s, and fetching the key from the "+
			"issuer %s failed: %w", short(t.kid), short(k.Issuer), err)
	}
	return keys, nil
}

// issuerKeys finds the keys by OpenID Connect Discovery. It trusts the system's roots and the cluster's CA, and sends
// no token.
func issuerKeys(ctx context.Context, k *identity.KubeCluster) (keySet, error) {
	if !identity.IsHTTPS(k.Issuer) {
		return nil, errors.New("the issuer is not an https URL")
	}
	roots, err := x509.SystemCertPool()
	if err != nil {
		return nil, err
	}
	roots.AppendCertsFromPEM(k.CAPEM)
	s := &keySource{ofProvider: true, issuer: k.Issuer, url: k.Issuer, http: keyClientWith(roots)}
	defer s.http.CloseIdleConnections()
	return s.fetch(ctx, forMember)
}

// joinedKeys is signingKeys for a member's own fetch from a joined cluster.
func (a *apiServer) joinedKeys(ctx context.Context, published keySet) (keySet, error) {
	token, err := a.openToken()
	if err != nil {
		return nil, err
	}
	return signingKeys(ctx, a.joined.record.Load(), token, published)
}

// kubeconfigKeys is signingKeys for a cluster that is registered with a kubeconfig, as the members' own cluster is.
//
// The kubeconfig's token counts only if it comes from one of the cluster's registered issuers. A kubeconfig may also
// hold the token of a company login or of another cluster, whose issuer must not be able to sign for these pods.
func (s *keySource) kubeconfigKeys(ctx context.Context, c *apiClient, published keySet,
	why fetchReason) (keySet, error) {
	k := *s.api.kubeconfig.record.Load()
	own := c.ownJWT()
	counts := own != nil && slices.Contains(k.Issuers(), own.claims.Issuer)
	needsIssuer := counts && len(published[own.kid]) == 0
	s.needsIssuer.Store(needsIssuer)
	if !needsIssuer {
		return published, nil
	}
	if why == forCaller {
		return nil, errAwaitsIssuer
	}
	k.Issuer = own.claims.Issuer
	return signingKeys(ctx, &k, own.raw, published)
}

// ownJWT returns the token in the kubeconfig, or nil if that has no JWT. It comes from the members' own files, so its
// claims need no verification.
func (c *apiClient) ownJWT() *token {
	t, err := newToken(c.ownToken())
	if err != nil || t.decode() != nil {
		return nil
	}
	return t
}

// tokenReader returns a function that reads the token with which cfg authenticates, if there is one.
func tokenReader(cfg *rest.Config) func() []byte {
	return func() []byte {
		// The API server ignores a token beside a client certificate, so that token's key may have been withdrawn.
		if len(cfg.CertData) > 0 || cfg.CertFile != "" {
			return nil
		}
		if cfg.BearerTokenFile != "" { // the kubelet renews this file
			if token, err := readSmall(cfg.BearerTokenFile); err == nil {
				return token
			}
		}
		return []byte(cfg.BearerToken)
	}
}
