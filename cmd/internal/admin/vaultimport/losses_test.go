package vaultimport

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// reportOf imports the setup's export, after replacing each text of the pairs with the one that follows it.
func (s setup) reportOf(t *testing.T, pairs ...string) *importer.Report {
	t.Helper()
	_, report, err := Policies("f", []byte(strings.NewReplacer(pairs...).Replace(s.export())), s.options())
	if err != nil {
		t.Fatal(err)
	}
	return report
}

func TestLosses(t *testing.T) {
	const (
		web       = "service account shop/web (cluster main): "
		readsShop = web + "read on kv/shop/, because "
		audience  = `"audience": "vault",`
	)
	existing := func(prefix string, can secret.Capability, deny bool) []any {
		return []any{&secret.Policy{Prefix: prefix, ID: webID, Can: []secret.Capability{can}, Deny: deny}}
	}
	secondRole := func(name string) []string {
		return []string{`"auth/k/role/": ["r"]`, `"auth/k/role/": ["r", "s"], "auth/k/role/s": {"token_policies": ["g"],
			"bound_service_account_namespaces": ["shop"], "bound_service_account_names": ["` + name + `"]}`}
	}
	recreated := []string{`"bank", "service_account_name": "api"`, `"shop", "service_account_name": "web"`}
	pki := []string{`"sys/": {`, `"pki/": {"type": "pki"}, "sys/": {`}

	for name, c := range map[string]struct {
		setup
		edit []string
		want []string // each line's beginning, and after "..." a later part of it
	}{
		"nothing is lost":          {},
		"only later secrets":       {setup: setup{policy: rules("data/+/db=read")}},
		"audience":                 {setup: setup{role: audience}, want: []string{readsShop + "...--ignore-audiences"}},
		"audience, accepted":       {setup: setup{role: audience, ignoreAudiences: true}},
		"a policy makes up for it": {setup: setup{role: audience, existing: existing("v/", secret.Read, false)}},
		"another role makes up for it": {
			setup: setup{role: audience, groupPolicy: rules("data/*=read")}, edit: secondRole("*"),
		},
		"another role makes up for a part": {
			setup: setup{role: audience, groupPolicy: rules("data/shop/db=read")}, edit: secondRole("web"),
			want: []string{web + "read on parts of kv/shop/, because its role requires"},
		},
		"another account's role does not": {
			setup: setup{role: audience, groupPolicy: rules("data/*=read")}, edit: secondRole("api"),
			want: []string{readsShop},
		},
		"accounts share a line": {
			setup: setup{role: `"token_num_uses": 1,`}, edit: []string{`["web"]`, `["web", "api"]`},
			want: []string{"service accounts shop/api, shop/web (cluster main): ...token_num_uses...write a policy"},
		},
		"many paths": {
			setup: setup{
				role: audience, policy: rules("data/a=read data/b=read data/c=read data/d=read data/+/db=read"),
			},
			want: []string{web + "read on kv/a, ... and 2 more, because"},
		},
		"unreadable policy": {
			setup: setup{byDefault: "path {"}, want: []string{web + "all that auth/k/role/r allows...policy default"},
		},
		"writes": {
			setup: setup{bound: "shop/*", policy: rules("data/shop/*=read,create,update")},
			want:  []string{"service accounts shop/* (cluster main): create/update on kv/data/shop/*...secret put"},
		},
		"writes that Vault denies": {setup: setup{policy: rules("data/a=create"), byDefault: rules("data/a=deny")}},
		"a rule's condition": {
			setup: setup{policy: `path "kv/data/a" { capabilities = ["read"] min_wrapping_ttl = 1 }`},
			want:  []string{web + "read on kv/a, because Countersign cannot enforce min_wrapping_ttl"},
		},
		"a condition in another policy": {
			setup: setup{byDefault: `path "kv/data/shop/*" { max_wrapping_ttl = 90 }`},
			want:  []string{readsShop + "Countersign cannot enforce max_wrapping_ttl"},
		},
		"a policy makes up for a condition": {setup: setup{
			policy:   `path "kv/data/a" { capabilities = ["read"] min_wrapping_ttl = 1 }`,
			existing: existing("v/a", secret.Read, false),
		}},
		"listing": {
			setup: setup{policy: rules("metadata/=list"), prefix: "/"},
			want:  []string{web + "list on kv/, because a policy for it could show"},
		},
		"PKI": {
			setup: setup{policy: `path "pki/issue/web" { capabilities = ["update"] }`}, edit: pki,
			want: []string{web + "update on pki/issue/web, because the mount pki/...ACME"},
		},
		"a mount that Vault lacks too": {setup: setup{policy: `path "pki/issue/web" { capabilities = ["update"] }`}},
		"child tokens": {
			setup: setup{policy: `path "auth/token/create" { capabilities = ["update"] }`},
			want:  []string{web + "update on auth/token/create...supported paths"},
		},
		"what every token has": {setup: setup{byDefault: `path "sys/tools/hash" { capabilities = ["update"] }`}},
		"a secret's name": {
			edit: []string{`"Key"`, `"a key"`, `["db"]`, `["a db"]`},
			want: []string{web + "read on kv/shop/a key, because...Rename"},
		},
		"a mount's name is quoted for the shell": {
			setup: setup{policy: `path "$(x)/data/a" { capabilities = ["read"] }`},
			edit:  []string{`"sys/": {`, `"$(x)/": {"type": "kv", "options": {"version": "2"}}, "sys/": {`},
			want:  []string{web + "read on $(x)/data/a...--mount '$(x)/'=PREFIX/"},
		},
		"metadata without the values": {
			setup: setup{policy: rules("data/shop/*=read metadata/*=read")},
			want:  []string{web + "read of metadata on parts of kv/, because only a workload that may read"},
		},
		"metadata with the values": {setup: setup{policy: rules("data/shop/*=read metadata/shop/db=read")}},
		"metadata of a directory":  {setup: setup{policy: rules("data/shop/*=read metadata/shop=read")}},
		"metadata of a secret that is named like a directory": {
			setup: setup{policy: rules("data/shop/*=read metadata/shop=read")},
			edit:  []string{`"database/", "shop/"]`, `"database/", "shop", "shop/"]`},
			want:  []string{web + "read of metadata on kv/shop, because"},
		},
		"a template for another cluster": {
			setup: setup{policy: rules("data/" + strings.Replace(ownTemplate, "k1", "k2", 1) + "/*=read")},
		},
		"a template for another alias of the entity": {
			setup: setup{policy: rules("data/" + strings.Replace(ownTemplate, "k1", "k2", 1) + "/*=read")},
			edit:  []string{`"name": "shop/web"}`, `"name": "shop/web"}, {"mount_accessor": "k2"}`},
			want:  []string{web + "read on kv/data/{{identity.entity.aliases.k2"},
		},
		"the path of the login": {setup: setup{policy: `path "auth/k/login" { capabilities = ["create"] }`}},
		"another auth method": {
			edit: []string{`"token/": {`, `"jwt/": {"type": "jwt"}, "token/": {`},
			want: []string{"every client of auth/jwt/: ...For pods"},
		},
		"unknown template": {
			setup: setup{policy: rules("data/{{identity.entity.name}}=read")},
			want:  []string{web + "read on kv/data/{{identity.entity.name}}...write a policy"},
		},
		"known template": {setup: setup{policy: rules("data/" + ownTemplate + "/*=read")}},
		"template for all accounts": {
			setup: setup{bound: "*/*", policy: rules("data/" + ownTemplate + "/*=read")},
			want:  []string{"service accounts */* (cluster main, except those that have logged in...Add a copy"},
		},
		"template in a role that is left out": {
			setup: setup{bound: "shop/*", role: audience, policy: rules("data/" + ownTemplate + "/*=read")},
			want:  []string{"service accounts shop/* (cluster main): read on kv/shop/, because its role requires"},
		},
		"the known accounts of a role that is left out": {
			setup: setup{bound: "*/web", role: audience, policy: rules("data/" + ownTemplate + "/*=read")},
			want:  []string{"service accounts */web (cluster main, except those", readsShop + "its role requires"},
		},
		"part of a name": {
			setup: setup{bound: "shop/w*"},
			want:  []string{"service accounts shop/w* (cluster main, except those...read on kv/shop/...Add a copy"},
		},
		"namespaces by label": {
			setup: setup{role: `"bound_service_account_namespace_selector": "{}",`},
			want:  []string{"service accounts */web (cluster main, in namespaces selected by label): read on kv/shop/"},
		},
		"a group's policy": {
			setup: setup{entity: `"group_ids": ["g"],`, groupPolicy: rules("data/bank/*=read")},
			want:  []string{web + "read on kv/bank/, because...Add a role for only this account"},
		},
		"a group's deny":    {setup: setup{entity: `"group_ids": ["g"],`, groupPolicy: rules("data/shop/db=deny")}},
		"a disabled entity": {setup: setup{entity: `"disabled": true,`}},
		"the disabled entity of an earlier account": {
			setup: setup{entity: `"disabled": true,`}, edit: recreated,
			want: []string{readsShop + "it has several entities"},
		},
		"the deny of an earlier account's group": {
			setup: setup{entity: `"group_ids": ["g"],`, groupPolicy: rules("data/shop/*=deny")}, edit: recreated,
			want: []string{readsShop + "it has several entities"},
		},
		"a disabled entity in the namespace": {
			setup: setup{bound: "shop/*", entity: `"disabled": true,`},
			want:  []string{"service accounts shop/* (cluster main): read on kv/shop/, because an entity"},
		},
		"second factor for one": {
			setup: setup{mfa: `"identity_entity_ids": ["e"]`}, want: []string{readsShop + "its entity...second factor"},
		},
		"second factor for all": {
			setup: setup{mfa: `"auth_method_types": ["kubernetes"]`}, want: []string{readsShop + "its logins need"},
		},
		"an auth mount without a cluster": {
			edit: []string{`"token/": {`, `"k2/": {"type": "kubernetes"}, "token/": {`, `"auth/k/role/": ["r"]`,
				`"auth/k/role/": [], "auth/k2/role/": ["r"]`, "auth/k/role/r", "auth/k2/role/r"},
			want: []string{"service account shop/web (auth/k2/): read on kv/shop/...--auth k2/=CLUSTER"},
		},
		"whose roles were not exported": {edit: []string{`"token/": {`, `"k2/": {"type": "kubernetes"}, "token/": {`}},
		"a shared ID": {
			setup: setup{existing: []any{&identity.ACMEAccount{SPIFFEID: webID}}},
			want:  []string{readsShop + "other workloads can also get...Give these pods an ID"},
		},
		"an existing deny": {
			setup: setup{existing: existing("v/", secret.Read, true)}, want: []string{readsShop + "an existing deny"},
		},
		"an existing deny for one secret": {
			setup: setup{existing: existing("v/shop/db", secret.Read, true)},
			want:  []string{web + "read on parts of kv/shop/, because an existing deny"},
		},
		"an existing deny for another secret": {setup: setup{existing: existing("v/bank/db", secret.Read, true)}},
		"an existing deny for one account of a namespace": {
			setup: setup{bound: "shop/*", existing: existing("v/", secret.Read, true)},
			edit:  []string{`"name": "shop/web"`, `"name": "shop/api"`},
			want:  []string{"service accounts shop/* (cluster main): read on parts of kv/shop/...an existing deny"},
		},
		"an existing policy": {
			setup: setup{existing: existing("v/shop/", secret.Write, false)},
			want:  []string{readsShop + "another policy"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			report := c.reportOf(t, c.edit...)
			if !slices.EqualFunc(report.Losses, c.want, matchesParts) {
				t.Errorf("the losses are %q, want %q", report.Losses, c.want)
			}
		})
	}
}

// matchesParts reports whether a line begins with the first part of the pattern, and has the other parts after it.
func matchesParts(line, pattern string) bool {
	parts := strings.Split(pattern, "...")
	line, ok := strings.CutPrefix(line, parts[0])
	for _, part := range parts[1:] {
		if ok {
			_, line, ok = strings.Cut(line, part)
		}
	}
	return ok
}

func TestWhatIsLeftOutHasANextStep(t *testing.T) {
	report := setup{}.reportOf(t,
		`"sys/": {`, `"ca/": {"type": "pki"}, "sys/": {`,
		`"token/": {`, `"machines/": {"type": "approle"}, "ci/": {"type": "jwt"}, "token/": {`,
		`"token_policies": ["p"]`, `"token_policies": []`)
	want := []string{
		"mount ca/: ...ACME", "auth/ci/: ...vault_api.providers", "auth/machines/: ...log in with the SVID",
		"policies g, p: no imported role has them",
	}
	if !slices.EqualFunc(report.LeftOut, want, matchesParts) {
		t.Errorf("the import leaves out %q, want %q", report.LeftOut, want)
	}
}
