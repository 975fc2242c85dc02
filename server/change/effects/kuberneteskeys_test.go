package effects

import "testing"

func TestKubernetesKeepsItsKey(t *testing.T) {
	const (
		stops = "transit key kube encrypts the Secrets of a Kubernetes cluster"
		entry = "entry kms kms agent:kind:join_token,unix:uid:0"
		kms   = "secret transit/kube; " + entry + "; policy transit/kube kms allow encrypt,decrypt"
	)
	wantWarnings(t, [][3]string{
		{kms, "-policy transit/kube kms", stops},
		{kms, "policy transit/kube kms allow encrypt", stops},
		{kms, "policy transit/ * deny decrypt", stops},
		{kms, "-entry kms", stops},
		{kms, "-entry kms; entry new kms agent:kind:join_token,unix:uid:1", ""},
		{kms + "; entry new kms agent:kind:join_token,unix:uid:1", "-entry kms", ""},
		{kms, "policy transit/kube kms allow encrypt,decrypt,hmac", "also allows hmac"},
		{kms + "; policy transit/cards kms allow encrypt", "-policy transit/cards kms", ""},
		{kms + "; entry web web agent:kind:join_token,unix:uid:2", "-entry web", ""},
	})
}
