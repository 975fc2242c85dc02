package config

import (
	"strings"
	"testing"
	"time"
)

func TestVaultAPI(t *testing.T) {
	good := VaultAPI{Listen: ":8200", CertFile: "/tls.crt", KeyFile: "/tls.key"}
	for want, edit := range map[string]func(*VaultAPI){
		"":                          func(*VaultAPI) {},
		"but vault_api.listen is":   func(v *VaultAPI) { v.Listen = "" },
		"needs vault_api.cert_file": func(v *VaultAPI) { v.KeyFile = "" },
		"vault_api.key_file":        func(v *VaultAPI) { v.KeyFile = "tls.key" },
		"expected a path":           func(v *VaultAPI) { v.KVMount = "../kv" },
		"overlaps sys/":             func(v *VaultAPI) { v.KVMount = "sys/kv" },
		"overlaps secret/":          func(v *VaultAPI) { v.TransitMount = "secret/" },
		"vault_api.audience":        func(v *VaultAPI) { v.Audience = "a b" },
		"vault_api.token_ttl":       func(v *VaultAPI) { v.TokenTTL = 25 * time.Hour },
		"vault_api.token_max_ttl":   func(v *VaultAPI) { v.TokenMaxTTL = time.Minute },
	} {
		v := good
		edit(&v)
		v.complete("example.org")
		var f faults
		v.validate(&f)
		err := f.err()
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	if good.complete("example.org"); good.Audience != "vault.example.org" || good.TokenTTL != 15*time.Minute {
		t.Errorf("defaults: %+v", good)
	}
}
