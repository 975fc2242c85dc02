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

func TestVaultAPIMountsAndLogins(t *testing.T) {
	parse := func(settings string) (VaultAPI, error) {
		var v VaultAPI
		if err := Decode([]byte("listen: ':8200'\ncert_file: /c\nkey_file: /k\n"+settings), &v); err != nil {
			return v, err
		}
		var f faults
		v.complete("example.org")
		v.validate(&f)
		return v, f.err()
	}

	for settings, want := range map[string]string{
		"kv_mounts: {a: a/}\nkv_mount: secret": "both set",
		"kv_mounts: {a: apps}":                 "ends in /",
		"kv_mounts: {a: }":                     "ends in /",
		"kv_mounts: {a: ../}":                  "ends in /",
		"kv_mounts: {a: x/, b: x/y/}":          "overlaps the prefix",
		"kv_mounts: {a: /, b: x/}":             "overlaps the prefix",
		"kv_mounts: {a: database/x/}":          "reserved",
		"kv_mounts: {a: transit/}":             "reserved",
		"kv_mounts: {a: x/, a/b: y/}":          "overlaps a/",
		"kv_mounts: {auth: x/}":                "overlaps auth/",
		"kv_mounts: {database: x/}":            "database_mount",
		"kv_mounts: {a: x/, a: y/}":            "twice",
		"kube_audiences: [vault]":              "name: value",
		"kube_audiences: {west: ['']}":         "printable",
		"kube_account_tokens: ['*']":           "kube list",
		"providers: ['https://ci.test']":       "idp list",
	} {
		if _, err := parse(settings); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", settings, err, want)
		}
	}

	v, err := parse("kv_mounts: {Team.a/kv: x/, secret: xy/}\nkube_audiences: {west: vault}\nproviders: [ci]")
	if err != nil || v.KVMount != "" || (*v.KVMounts)["Team.a/kv"] != "x/" || (*v.KubeAudiences)["west"][0] != "vault" {
		t.Errorf("valid settings were read as %+v: %v", v, err)
	}
}
