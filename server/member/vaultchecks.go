package member

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// sharedVaultSettings returns the settings of the port for Vault's clients that the check "settings" compares.
func sharedVaultSettings(c *config.VaultAPI) map[string]string {
	logins := vaultLogins(c)
	var audiences, mounts []string
	for cluster, all := range logins.Audiences {
		for _, audience := range all {
			audiences = append(audiences, cluster+"="+audience)
		}
	}
	for mount, prefix := range orZero(c.KVMounts) {
		mounts = append(mounts, strings.TrimSuffix(mount, "/")+"="+prefix)
	}

	return map[string]string{
		vaultlogin.AudiencesSetting:     describeSet(audiences),
		vaultlogin.AccountTokensSetting: describeSet(logins.AccountTokens),
		vaultlogin.ProvidersSetting:     describeSet(logins.Providers),
		"vault_api.kv_mounts":           describeSet(mounts),
	}
}

// describeSet returns a short text that is equal for equal sets. A long one ends in a digest of the whole.
func describeSet(items []string) string {
	const most = 64
	text := strings.Join(slices.Compact(slices.Sorted(slices.Values(items))), " ")
	if len(text) <= most {
		return text
	}
	sum := sha256.Sum256([]byte(text))
	return fmt.Sprintf("%.40s... (digest %x)", text, sum[:6])
}

// examineVaultLogins compares the settings with the records that they name. The findings name no member, so that those
// of members with equal settings are listed once.
func examineVaultLogins(x *checks.Report, s vaultlogin.Settings, clusters func(string) (*identity.KubeCluster, bool),
	providers func(string) (*identity.Provider, bool)) {
	const rename = "correct the name or remove it from the setting, unless you are about to register it"
	examineCluster := func(setting, name string) {
		switch k, ok := clusters(name); {
		case !ok:
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General(setting),
				Problem:  fmt.Sprintf("Kubernetes cluster %q is not registered", name),
				Remedy:   rename,
			})
		case k.Kubeconfig == "":
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General(setting),
				Problem: fmt.Sprintf("these logins need a TokenReview, but Kubernetes cluster %q is registered "+
					"without a kubeconfig, so they get status 503", name),
				Remedy: "give the cluster a kubeconfig, or join it",
			})
		}
	}

	var exposed []string
	for _, name := range slices.Sorted(maps.Keys(s.Audiences)) {
		examineCluster(vaultlogin.AudiencesSetting, name)
		k, ok := clusters(name)
		ofAPIServer := func(audience string) bool { return vaultlogin.IsAPIServerAudience(k, audience) }
		if ok && slices.ContainsFunc(s.Audiences[name], ofAPIServer) {
			exposed = append(exposed, name)
		}
	}
	if len(exposed) > 0 {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.General(vaultlogin.AudiencesSetting),
			Problem: fmt.Sprintf("Vault clients may log in with tokens for the API server (%s). "+
				"The members therefore receive credentials for Kubernetes, and any other service that receives such a "+
				"token can read its secrets", strings.Join(exposed, ", ")),
			Remedy: "give the clients tokens for an audience of their own, and then remove the API server's " +
				"audience from the setting (see docs/secrets/vault-api.md)",
		})
	}

	for _, name := range s.AccountTokens {
		examineCluster(vaultlogin.AccountTokensSetting, name)
	}
	for _, name := range s.Providers {
		switch p, ok := providers(name); {
		case !ok:
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General(vaultlogin.ProvidersSetting),
				Problem:  fmt.Sprintf("identity provider %q is not registered", name),
				Remedy:   rename,
			})
		case p.Login != nil:
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General(vaultlogin.ProvidersSetting),
				Problem:  fmt.Sprintf("identity provider %q is for people, who cannot log in as Vault clients", name),
				Remedy:   "remove it from the setting",
			})
		}
	}
}
