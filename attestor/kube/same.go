package kube

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
)

// sameTimeout bounds the requests of CheckSame.
const sameTimeout = 15 * time.Second

// CheckSame checks that a kubeconfig's API server can be the one that a kube cluster was registered for. It compares
// the token issuer and any registered keys, so it cannot distinguish clusters that share an issuer and are registered
// without keys. The error wraps ErrPrecondition for a different API server, and ErrUnavailable if that cannot be
// determined.
func CheckSame(ctx context.Context, kubeconfig string, k identity.KubeCluster) error {
	client, err := newAPIClient(kubeconfig, nil)
	if err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	ctx, cancel := context.WithTimeout(ctx, sameTimeout)
	defer cancel()
	var doc struct {
		Issuer string `json:"issuer"`
	}
	if err := client.getDiscovery(ctx, discoveryPath, &doc); err != nil {
		return err
	}
	if !slices.Contains(k.Issuers(), doc.Issuer) {
		return fmt.Errorf("%w: Kubernetes cluster %q is registered with issuer %q, but this API server has issuer "+
			"%q. If this is another cluster, use its registered name. If the issuer has changed, %s",
			identity.ErrPrecondition, k.Name, strings.Join(k.Issuers(), " "), doc.Issuer, alsoIssuer)
	}
	if len(k.JWKS) == 0 {
		return nil
	}
	held, err := parseJWKS(k.JWKS)
	if err != nil {
		return fmt.Errorf("%w: the registered keys of Kubernetes cluster %q are invalid: %v",
			identity.ErrPrecondition, k.Name, err)
	}
	var raw json.RawMessage
	if err := client.getDiscovery(ctx, "/openid/v1/jwks", &raw); err != nil {
		return err
	}
	served, err := parseJWKS(raw)
	if err != nil {
		return fmt.Errorf("%w: cannot parse the API server's keys: %v", identity.ErrUnavailable, err)
	}
	if !held.shares(served) {
		return fmt.Errorf("%w: the registered keys of Kubernetes cluster %q do not match this API server's keys. If "+
			"this is another cluster, use its registered name. If the keys were replaced, register the cluster again",
			identity.ErrPrecondition, k.Name)
	}
	return nil
}

// OtherKeys reports whether a new registration trusts different keys than the old one. Everything that the old keys
// admitted must then attest again.
//
// If both hold a JWKS, one common key is enough, as in a rotation. Otherwise only the source of the keys can be
// compared. New credentials for the same API server are no change, whatever their path.
func OtherKeys(before, after *identity.KubeCluster) bool {
	// A cluster that is joined again after a lapse may have rotated its keys meanwhile.
	sameAPIServer := before.SameAPIServer(after)
	if x, y := knownKeys(before), knownKeys(after); len(x) > 0 && len(y) > 0 && !sameAPIServer {
		a, err1 := parseJWKS(x)
		b, err2 := parseJWKS(y)
		return err1 != nil || err2 != nil || !a.shares(b)
	}
	if before.Joined() || after.Joined() {
		return !sameAPIServer
	}
	// A cluster that changes its issuer is registered with both for a time.
	if !slices.ContainsFunc(before.Issuers(), func(i string) bool { return slices.Contains(after.Issuers(), i) }) ||
		(len(before.JWKS) > 0) != (len(after.JWKS) > 0) || before.JWKSURL != after.JWKSURL {
		return true
	}
	return after.JWKSURL == "" && !sameServer(before.Kubeconfig, after.Kubeconfig)
}

func knownKeys(k *identity.KubeCluster) []byte {
	if k.Joined() {
		return k.Credential.JWKS
	}
	return k.JWKS
}

// sameServer reports whether this member can read both kubeconfigs and they name the same API server. It makes no
// request, and takes faulty credentials, because those are the usual reason for a new kubeconfig.
func sameServer(a, b string) bool {
	if a == b {
		return true
	}
	x, err1 := serverConfig(a)
	y, err2 := serverConfig(b)
	if err1 != nil || err2 != nil || rest.LoadTLSFiles(x) != nil || rest.LoadTLSFiles(y) != nil {
		return false
	}
	return strings.TrimSuffix(x.Host, "/") == strings.TrimSuffix(y.Host, "/") &&
		x.TLSClientConfig.ServerName == y.TLSClientConfig.ServerName && shareCA(x.CAData, y.CAData)
}

// shareCA reports whether two CA files are equal, or have a certificate in common as they do during a rotation.
func shareCA(a, b []byte) bool {
	if bytes.Equal(a, b) {
		return true
	}
	x, _ := certfile.Parse(a) // what is damaged is not trusted, so it is not in common
	y, _ := certfile.Parse(b)
	return slices.ContainsFunc(x, func(c *x509.Certificate) bool { return slices.ContainsFunc(y, c.Equal) })
}

// getDiscovery reads a discovery document, which every account may read unless the cluster's administrator revoked
// that.
func (c *apiClient) getDiscovery(ctx context.Context, path string, out any) error {
	err := c.call(ctx, http.MethodGet, path, nil, out)
	switch {
	case err == nil:
		return nil
	case apierrors.IsUnauthorized(err):
		return fmt.Errorf("%w: the kubeconfig's credentials were rejected while reading %s to identify the API "+
			"server (%v). The kubeconfig needs new credentials",
			identity.ErrDenied, path, err)
	case apierrors.IsForbidden(err):
		return fmt.Errorf("%w: cannot read %s to identify the API server (%v). The kubeconfig's user needs get on "+
			"that path (ClusterRole system:service-account-issuer-discovery)",
			identity.ErrDenied, path, err)
	}
	return fmt.Errorf("%w: cannot read %s to identify the API server: %v", identity.ErrUnavailable, path, err)
}

// shares reports whether the two sets have a key in common.
func (s keySet) shares(o keySet) bool {
	for kid, keys := range s {
		for _, a := range keys {
			for _, b := range o[kid] {
				if equalKeys(a, b) {
					return true
				}
			}
		}
	}
	return false
}

func equalKeys(a, b jose.JSONWebKey) bool {
	k, ok := a.Key.(interface{ Equal(x crypto.PublicKey) bool })
	return ok && k.Equal(b.Key)
}
