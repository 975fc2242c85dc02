package adminapi

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
)

func TestAcceptSameTokens(t *testing.T) {
	type cluster = identity.KubeCluster
	keys, otherKeys := idptest.New(t).JWKS(), idptest.New(t).JWKS()
	joined := cluster{
		Kubeconfig: identity.KubeconfigJoined, APIServer: "https://west.test",
		Credential: identity.KubeCredential{JWKS: keys},
	}
	own := cluster{Kubeconfig: "in-cluster"}

	for name, c := range map[string]struct {
		a, b cluster
		want bool
	}{
		"a joined cluster's keys": {joined, cluster{JWKS: keys}, true},
		"other keys":              {joined, cluster{JWKS: otherKeys}, false},
		"another audience":        {joined, cluster{JWKS: keys, Audience: "other"}, false},
		"another issuer":          {joined, cluster{JWKS: keys, Issuer: "other"}, false},
		"another join":            {joined, cluster{Kubeconfig: identity.KubeconfigJoined}, false},
		"the members' kubeconfig": {own, own, true},
		"another kubeconfig":      {own, cluster{Kubeconfig: "/other"}, false},
	} {
		if ab, ba := acceptSameTokens(&c.a, &c.b), acceptSameTokens(&c.b, &c.a); ab != c.want || ba != c.want {
			t.Errorf("%s: got %t, and %t in the other order; want %t", name, ab, ba, c.want)
		}
	}
}
