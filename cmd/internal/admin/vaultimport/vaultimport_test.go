package vaultimport

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const (
	domain      = "spiffe://example.org"
	webID       = domain + "/ns/shop/sa/web"
	shopForWeb  = "v/shop/ /ns/shop/sa/web [read]"
	ownTemplate = "{{identity.entity.aliases.k1.metadata.service_account_namespace}}"
)

// setup is a Vault with one role, at which shop/web and bank/api have logged in. By default, shop/web may read shop/.
type setup struct {
	policy, byDefault, groupPolicy string
	bound                          string // NAMESPACE/NAME
	role, entity                   string // further fields of the role, and of the entity of shop/web
	mfa                            string // the fields of a login enforcement
	prefix, defaultID              string
	existing                       []any
	ignoreAudiences                bool
}

// rules writes a policy from words such as data/shop/*=read,list.
func rules(words string) (policy string) {
	for word := range strings.FieldsSeq(words) {
		path, can, _ := strings.Cut(word, "=")
		policy += fmt.Sprintf(`path "kv/%s" { capabilities = ["%s"] }`+"\n", path, strings.ReplaceAll(can, ",", `","`))
	}
	return policy
}

func (s setup) export() string {
	namespace, name, _ := strings.Cut(cmp.Or(s.bound, "shop/web"), "/")
	return fmt.Sprintf(`{"sys/mounts": {"kv/": {"type": "kv", "options": {"version": "2"}}, "sys/": {"type": "system"}}}
{"sys/auth": {"k/": {"type": "kubernetes", "accessor": "k1"}, "token/": {"type": "token"}}}
{"sys/policies/acl/": ["p", "default", "g"], "auth/k/role/": ["r"], "identity/entity/id/": ["e", "f"]}
{"sys/policies/acl/p": {"policy": %q}, "sys/policies/acl/default": {"policy": %q}, "sys/policies/acl/g": {"policy": %q}}
{"auth/k/role/r": {%s "bound_service_account_namespaces": [%q], "bound_service_account_names": [%q],
  "token_policies": ["p"]}}
{"identity/entity/id/e": {%s "aliases": [{"mount_accessor": "k1", "name": "shop/web"}]}}
{"identity/entity/id/f": {"aliases": [{"mount_accessor": "k1", "name": "a-uid",
  "metadata": {"service_account_namespace": "bank", "service_account_name": "api"}}]}}
{"identity/group/id/g": {"policies": ["g"]}, "identity/mfa/login-enforcement/": ["m"]}
{"identity/mfa/login-enforcement/m": {%s}}
{"kv/metadata/": ["bank/", "database/", "shop/"], "kv/metadata/bank/": ["db"], "kv/metadata/database/": ["pg"]}
{"kv/metadata/shop/": ["Key", "db"]}`, cmp.Or(s.policy, rules("data/shop/*=read")), s.byDefault+"\n",
		s.groupPolicy+"\n", s.role, namespace, name, s.entity, s.mfa)
}

func (s setup) options() Options {
	main := &identity.KubeCluster{Name: "main", DefaultID: cmp.Or(s.defaultID, identity.DefaultKubeID)}
	return Options{
		TrustDomain: spiffeid.RequireTrustDomainFromString(domain), Owner: "vault", Existing: append(s.existing, main),
		Mounts: []string{"kv=" + cmp.Or(s.prefix, "v/")}, Auth: []string{"k=main"}, IgnoreAudiences: s.ignoreAudiences,
	}
}

// check compares the imported policies, and looks for a text in the report.
func (s setup) check(t *testing.T, want, reported string) {
	t.Helper()
	policies, report, err := Policies("f", []byte(s.export()), s.options())
	if err != nil {
		t.Fatal(err)
	}

	var got []string
	for _, p := range policies {
		got = append(got, fmt.Sprint(strings.Replace(p.Key(), domain, "", 1), " ", p.Can))
	}
	if strings.Join(got, ", ") != want {
		t.Errorf("the policies are %q, want %q", got, want)
	}

	lines := strings.Join(append(report.Notes(), report.LeftOut...), "\n")
	if !strings.Contains(lines, reported) || (reported == "" && lines != "policy g: no imported role has it") {
		t.Errorf("the report is %q, want %q", lines, reported)
	}
}

func TestRules(t *testing.T) {
	const dbOnly, later = "v/shop/db /ns/shop/sa/web [read]", "Later secrets are not covered"
	setup{}.check(t, shopForWeb, "")
	setup{policy: rules("data/new/*=read data/new/=list")}.check(t, "v/new/ /ns/shop/sa/web [read]", "")
	setup{policy: `path "/kv/*" { policy = "read" }`}.check(t, "v/ /ns/shop/sa/web [read list]", "")
	setup{policy: rules("data/*=read data/bank/*=create data/d*=deny")}.check(t, shopForWeb, later)
	setup{policy: rules("data/+/db=read data/b*=deny data/d*=deny")}.check(t, dbOnly, later)
	setup{policy: rules("data/shop/*=read,update")}.check(t, shopForWeb, `update on "kv/data/shop/*"`)
	setup{policy: `path "pki/*" { policy = "read" }`}.check(t, "", "outside the imported mounts")

	setup{policy: rules("metadata/*=read")}.check(t, "", "outside data/")
	setup{policy: rules("metadata/shop=list")}.check(t, "", "listing kv/shop/")
	setup{policy: rules("data/*=read data/bank/*=deny"), prefix: "/"}.check(t, shopForWeb[2:], "reserved")
	setup{policy: rules("data/database/*=read data/transit/k=read"), prefix: "/"}.check(t, "", "reserved")

	setup{byDefault: `{"path": {"kv/data/shop/Key": {"capabilities": ["deny"]}}}`}.check(t, dbOnly, later)
	setup{byDefault: rules("data/shop/*=deny")}.check(t, "", "")
	setup{byDefault: rules("data/shop/*=deny"), role: `"token_no_default_policy": true,`}.check(t, shopForWeb, "")
	setup{byDefault: `path "kv/data/shop/*" { min_wrapping_ttl = 1 }`}.check(t, "", "cannot enforce min_wrapping_ttl")
	setup{byDefault: `{"path": {"kv/data/shop/*": {"allowed_parameters": null}}}`}.check(t, "", "cannot enforce")
	setup{byDefault: `path "kv/data/shop/*" {`}.check(t, "", "cannot be read")
	setup{byDefault: rules("data/shop/K{{identity.entity.name}}=deny")}.check(t, dbOnly, "template is unknown")
}

// Spring Cloud Vault asks for NAME and NAME/PROFILE. With fail-fast, it starts after status 404, but not after 403.
func TestAWildcardCoversTheAbsentNameBeforeIt(t *testing.T) {
	const app, below = "v/app /ns/shop/sa/web [read]", "v/app/ /ns/shop/sa/web [read]"
	const later = "Later secrets are not covered"
	setup{policy: rules("data/app*=read")}.check(t, app+", "+below, later)
	setup{policy: rules("data/app*=read data/app=deny")}.check(t, below, later)
	setup{policy: rules("data/app*=read data/app/prod=create")}.check(t, app, later)
	setup{policy: rules("data/team-*=read")}.check(t, "", later)
	setup{policy: rules("data/transit*=read"), prefix: "/"}.check(t, "transit /ns/shop/sa/web [read]", later)
}

func TestRoles(t *testing.T) {
	setup{bound: "shop/*"}.check(t, "v/shop/ /ns/shop/sa/* [read]", "")
	setup{bound: "*/*"}.check(t, "v/shop/ /ns/* [read]", "")
	setup{bound: "*/web"}.check(t, shopForWeb, "except those that have logged in")
	setup{bound: "sh?p/w*"}.check(t, "", "except those that have logged in")
	setup{bound: "*/*", policy: rules("data/" + ownTemplate + "/*=read")}.check(t,
		"v/bank/ /ns/bank/sa/api [read], "+shopForWeb, "template is unknown")

	setup{role: `"token_bound_cidrs": ["10.0.0.0/8"],`}.check(t, "", "cannot enforce token_bound_cidrs")
	setup{role: `"token_bound_cidrs": [], "token_num_uses": 0,`}.check(t, shopForWeb, "")
	setup{role: `"a_later_condition": true,`}.check(t, "", "cannot enforce a_later_condition")
	setup{role: `"bound_service_account_namespace_selector": "{}",`}.check(t, shopForWeb, "selects by label")
	setup{role: `"audience": "vault",`}.check(t, "", "--ignore-audiences")
	setup{role: `"audience": "vault",`, ignoreAudiences: true}.check(t, shopForWeb, `must accept the audience "vault"`)
	setup{role: `"audience": "vault", "token_num_uses": 1,`, ignoreAudiences: true}.check(t, "", "token_num_uses")
	setup{mfa: `"auth_method_types": ["kubernetes"]`}.check(t, "", "second factor")
	setup{mfa: `"identity_entity_ids": ["e"]`}.check(t, "", "second factor")

	setup{bound: "*/*", entity: `"disabled": true,`}.check(t, "v/shop/ /ns/bank/sa/api [read]", "disabled")
	setup{entity: `"group_ids": ["g"],`, groupPolicy: rules("data/shop/db=deny data/bank/*=read")}.check(t,
		"v/shop/Key /ns/shop/sa/web [read]", "entity e")
}

func TestExistingRecords(t *testing.T) {
	const shared = "other workloads can also get"
	with := func(records ...any) setup { return setup{existing: records} }
	entry := func(id string, selectors ...identity.Selector) any {
		return &identity.Entry{SPIFFEID: id, Selectors: selectors}
	}
	east := &identity.KubeCluster{Name: "east", DefaultID: "/east" + identity.DefaultKubeID}

	with(east).check(t, shopForWeb, "")
	with(&identity.KubeCluster{Name: "east", DefaultID: identity.DefaultKubeID}).check(t, "", "cluster east")
	with(entry(webID, "k8s:ns:shop", "k8s:sa:web")).check(t, shopForWeb, "")
	with(entry(webID, "k8s:ns:shop", "k8s:sa:web"), east).check(t, "", shared)
	with(entry(webID, "agent:id:x", "unix:uid:0")).check(t, "", shared)
	with(&identity.ACMEAccount{SPIFFEID: webID}).check(t, "", shared)
	with(entry(domain+"/a/{k8s:sa}", "k8s:ns:shop")).check(t, "v/shop/ /a/web [read], "+shopForWeb, "")
	with(entry(domain+"/shop", "k8s:ns:shop")).check(t, shopForWeb, shared)
	setup{defaultID: "/{k8s:ns}-{k8s:sa}"}.check(t, "", shared)
	setup{defaultID: "/sa/{k8s:sa}/{k8s:ns}", bound: "shop/*"}.check(t, "v/shop/ /sa/web/shop [read]", shared)
	setup{defaultID: "/{k8s:pod-name}", bound: "*/*"}.check(t, "", "no ID or prefix")

	policy := func(prefix, owner string, can secret.Capability, deny bool) setup {
		return with(&secret.Policy{
			Prefix: prefix, ID: webID, Can: []secret.Capability{can}, Deny: deny, ManagedBy: owner,
		})
	}
	policy("v/shop/", "", secret.Read, false).check(t, "", "not in the output")
	policy("v/shop/", "git", secret.Write, false).check(t, "", "another policy")
	policy("v/shop/", "vault", secret.Read, true).check(t, "", "another policy")
	policy("v/shop/", "vault", secret.List, false).check(t, shopForWeb, "")
	policy("v/", "", secret.Read, true).check(t, shopForWeb, "has no effect")
}

func TestAnIncompleteExportIsRejected(t *testing.T) {
	whole := setup{}.export()
	for end := 0; end < len(whole); end++ {
		if _, _, err := Policies("f", []byte(whole[:end]), setup{}.options()); !errors.Is(err, identity.ErrInvalid) {
			t.Fatalf("the first %d bytes give %v, want an error about the input", end, err)
		}
	}
}

func TestBadOptions(t *testing.T) {
	for want, edit := range map[string]func(*Options){
		"no such mount":           func(o *Options) { o.Mounts[0] = "secret=v/" },
		"needs a value":           func(o *Options) { o.Mounts[0] = "kv" },
		"not a KV engine":         func(o *Options) { o.Mounts[0] = "sys=v/" },
		`"v" cannot be`:           func(o *Options) { o.Mounts[0] = "kv=v" },
		`"database/v/" cannot be`: func(o *Options) { o.Mounts[0] = "kv=database/v/" },
		"twice":                   func(o *Options) { o.Auth = append(o.Auth, "auth/k/=east") },
		"not in --existing":       func(o *Options) { o.Auth[0] = "k=east" },
		"not a Kubernetes auth":   func(o *Options) { o.Auth[0] = "token=main" },
		"not in --trust-domain":   func(o *Options) { o.Existing[0] = &identity.Entry{SPIFFEID: "spiffe://other/a"} },
	} {
		o := setup{}.options()
		edit(&o)
		if _, _, err := Policies("f", []byte(setup{}.export()), o); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("the error is %v, want %q in it", err, want)
		}
	}
}

func FuzzPolicies(f *testing.F) {
	f.Add(setup{policy: rules("*=read,list +/shop/d*=deny data/" + ownTemplate + "=read"), bound: "*/*"}.export())
	f.Add(setup{policy: `{"path": {"*": {"policy": "sudo"}}}`, entity: `"group_ids": ["g"],`}.export())
	f.Fuzz(func(t *testing.T, export string) {
		policies, _, err := Policies("f", []byte(export), setup{prefix: "/"}.options())
		if err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Fatal(err)
		}
		for _, p := range policies {
			if p.Check() != nil || p.Deny || p.Prefix == secret.Root || secret.Reserved(p.Prefix) {
				t.Fatalf("the import wrote the policy %+v", p)
			}
		}
	})
}
