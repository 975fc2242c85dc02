// Package vaultlogin describes the tokens that only the port for Vault's clients accepts. Package kube verifies them,
// package issuance finds their selectors, and package secrets enforces their restrictions.
package vaultlogin

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// The names of the settings, for messages and for the comparison between members.
const (
	AudiencesSetting     = "vault_api.kube_audiences"
	AccountTokensSetting = "vault_api.kube_account_tokens"
	ProvidersSetting     = "vault_api.providers"
)

// Settings says which tokens the port accepts. The zero value accepts only a pod's token for the audience that its
// Kubernetes cluster is registered with.
type Settings struct {
	Audiences     map[string][]string // further audiences, by Kubernetes cluster
	AccountTokens []string            // the Kubernetes clusters whose tokens need not name a pod
	Providers     []string            // the identity providers whose workloads may log in
}

// Restriction says what a token cannot get, whatever the policies allow.
//
// It is derived from the raw token at every request, and is never sealed into a Vault token. A member of an earlier
// release would ignore such a field and give full access, whereas it rejects the raw token.
type Restriction int

const (
	// Unrestricted is a token that the main port accepts too.
	Unrestricted Restriction = iota
	// FurtherAudience is a pod's token that was made for another service, which could replay it here. It gets no
	// guarded secret.
	FurtherAudience
	// AccountToken is a token that does not prove that any pod runs. Like a SecretSync, it gets no guarded secret, no
	// database login and no transit key.
	AccountToken
)

// Proof is what a verified token proves.
type Proof struct {
	Selectors   []identity.Selector // sorted
	Restriction Restriction
}

// IsAPIServerAudience reports whether tokens for the audience are probably credentials for the cluster's API server. An
// API server does not publish its audiences. They default to its issuer, and the others here are those that
// distributions set.
func IsAPIServerAudience(k *identity.KubeCluster, audience string) bool {
	usual := []string{"api", "k3s", "rke2", "kubernetes.svc.default"}
	inCluster := strings.HasPrefix(strings.TrimPrefix(audience, "https://")+".", "kubernetes.default.")
	isAddress := k.APIServer != "" && audience == k.APIServer
	return inCluster || isAddress || slices.Contains(k.Issuers(), audience) || slices.Contains(usual, audience)
}
