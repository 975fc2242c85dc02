package member

import (
	"maps"
	"strings"
	"testing"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
)

func TestExamineVaultLogins(t *testing.T) {
	clusters := map[string]*identity.KubeCluster{"west": {Issuer: "https://west.test", Kubeconfig: "/k"}, "keys": {}}
	providers := map[string]*identity.Provider{"ci": {}, "sso": {Login: &identity.Login{}}}
	west := func(audience string) map[string][]string { return map[string][]string{"west": {audience}} }
	for want, settings := range map[string]vaultlogin.Settings{
		"": {Audiences: west("vault"), AccountTokens: []string{"west"}, Providers: []string{"ci"}},

		"notice: Vault clients may log in":         {Audiences: west("https://west.test")},
		"credentials for Kubernetes":               {Audiences: west("https://kubernetes.default.svc")},
		`warning: Kubernetes cluster "east" is no`: {Audiences: map[string][]string{"east": {"api"}}},
		"warning: these logins need a TokenReview": {AccountTokens: []string{"keys"}},
		`"sso" is for people`:                      {Providers: []string{"sso"}},
		`"cd" is not registered`:                   {Providers: []string{"cd"}},
	} {
		var x checks.Report
		examineVaultLogins(&x, settings,
			func(name string) (*identity.KubeCluster, bool) { return clusters[name], clusters[name] != nil },
			func(name string) (*identity.Provider, bool) { return providers[name], providers[name] != nil })
		got := ""
		for _, f := range x.Findings {
			got += f.Severity + ": " + f.What
		}
		if !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("found %q, want %q", got, want)
		}
	}
}

func TestVaultSettingsAreComparedAsSets(t *testing.T) {
	long := strings.Repeat("a", 300)
	for name, with := range map[string]func(...string) config.VaultAPI{
		"providers": func(s ...string) config.VaultAPI { return config.VaultAPI{Providers: &s} },
		"accounts":  func(s ...string) config.VaultAPI { return config.VaultAPI{KubeAccountTokens: &s} },
		"audiences": func(s ...string) config.VaultAPI {
			return config.VaultAPI{KubeAudiences: &map[string][]string{"west": s}}
		},
	} {
		shared := func(s ...string) map[string]string { return sharedSettings(&config.Server{VaultAPI: with(s...)}) }
		if !maps.Equal(shared(long, "b"), shared("b", long)) {
			t.Errorf("%s: the order counts as a difference", name)
		}
		if maps.Equal(shared(long, "b"), shared(long, "c")) {
			t.Errorf("%s: a difference at the end is lost", name)
		}
	}
}
