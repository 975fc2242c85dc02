package vaultimport

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/storetest/randomrecords"
)

// manyRoles returns a Vault in which each application has its own role, policy, directory and entity, and gives each
// one an entry. The roles take turns in how their rule and their service accounts are written.
func manyRoles(count int) ([]byte, Options) {
	type object = map[string]any
	o := setup{}.options()
	x := object{
		"sys/mounts": object{"kv/": object{"type": "kv", "options": object{"version": "2"}}},
		"sys/auth":   object{"k/": object{"type": "kubernetes", "accessor": "k1"}},

		"identity/mfa/login-enforcement/": []string{},
	}

	var apps, directories []string
	for i := range count {
		app := fmt.Sprintf("app%05d", i)
		apps, directories = append(apps, app), append(directories, app+"/")

		path := app + []string{"/*", "*", "/db"}[i%3]
		x["sys/policies/acl/"+app] = object{"policy": rules("data/" + path + "=read,update metadata/" + path + "=list")}
		x["auth/k/role/"+app] = object{
			"bound_service_account_namespaces": []string{app},
			"bound_service_account_names":      [][]string{{app}, {anyName}}[i%2],
			"token_policies":                   []string{app}, "token_no_default_policy": true,
		}
		x["identity/entity/id/"+app] = object{
			"policies": []string{app}, "aliases": []object{{"mount_accessor": "k1", "name": app + "/" + app}},
		}
		x["kv/metadata/"+app+"/"] = []string{"db", "key", "not valid"}
		o.Existing = append(o.Existing, &identity.Entry{
			SPIFFEID:  domain + "/" + app,
			Selectors: []identity.Selector{identity.Selector("k8s:ns:" + app), identity.Selector("k8s:sa:" + app)},
		})
	}
	x["sys/policies/acl/"], x["auth/k/role/"], x["identity/entity/id/"] = apps, apps, apps
	x["kv/metadata/"] = directories

	data, _ := json.Marshal(x)
	return data, o
}

// BenchmarkRoles shows the time for each role, which should not depend on the number of roles.
func BenchmarkRoles(b *testing.B) {
	for _, count := range []int{250, 1000, 4000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			data, o := manyRoles(count)
			for b.Loop() {
				if policies, _, err := Policies("f", data, o); len(policies) < count {
					b.Fatalf("the import gives %d policies (%v), want at least %d", len(policies), err, count)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*count), "ns/role")
		})
	}
}

func TestARuleVisitsOnlyTheNamesThatItCanMatch(t *testing.T) {
	m := &mount{path: "kv/", prefix: "v/", names: newTree([]string{"a/db", "app-1/db", "app-2", "app/db", "b/db"})}
	for path, want := range map[string][]string{
		"app/*": {"app/"},
		"app":   {"app", "app/"}, // Vault also tries a directory without its slash when it lists
		"app-*": {"app-1/", "app-2"},
		"+/db":  {"a/", "app-1/", "app-2", "app/", "b/"},
	} {
		deciding := newACL("read", []rule{{path: "kv/data/" + path, capabilities: []string{"read"}}}, nil)
		if got := m.children("kv/data/", "", deciding); !slices.Equal(got, want) {
			t.Errorf("the rule for %s visits %q, want %q", path, got, want)
		}
	}
}

func TestAnAccountVisitsExactlyTheSetsThatOverlap(t *testing.T) {
	var all []account
	var index byAccount[account]
	for _, namespace := range []string{"shop", anyName, "bank"} {
		for _, name := range []string{"web", anyName, "api"} {
			a := account{"main", namespace, name}
			all = append(all, a)
			index.add(a, a)
		}
	}

	for _, a := range all {
		want := slices.DeleteFunc(slices.Clone(all), func(b account) bool {
			_, overlap := a.intersect(b)
			return !overlap
		})
		if got := index.overlapping(a); !slices.Equal(got, want) {
			t.Errorf("%s visits %v, want %v", a, got, want)
		}
	}
}

func TestAnIDVisitsOnlyTheSourcesThatBeginLikeIt(t *testing.T) {
	_, o := manyRoles(100) // the cluster's default ID, and then an entry for each role
	for _, namespace := range []identity.Selector{"k8s:ns:shop", "k8s:ns:bank"} {
		o.Existing = append(o.Existing, &identity.Entry{
			SPIFFEID: domain + "/team/{k8s:ns}/{k8s:sa}", Selectors: []identity.Selector{namespace},
		})
	}

	x := newIdentities(o.TrustDomain, o.Existing)
	for id, want := range map[identity.Pattern]int{
		webID: 1, domain + "/ns/*": 1, domain + "/app00007": 1, domain + "/*": 103,
		domain + "/team/shop/web": 1, domain + "/team/*": 2,
	} {
		if got := x.related(id); len(got) != want {
			t.Errorf("%s visits %d sources, want %d", id, len(got), want)
		}
	}
}

func TestAnAccountVisitsNoSourceOfOtherWorkloads(t *testing.T) {
	_, o := manyRoles(10)
	for _, selector := range []identity.Selector{"unix:uid:1000", "idp:name:ci", "k8s:cluster:other"} {
		o.Existing = append(o.Existing,
			&identity.Entry{SPIFFEID: domain + "/other", Selectors: []identity.Selector{selector}})
	}

	x := newIdentities(o.TrustDomain, o.Existing)
	a := account{"main", "app00007", anyName}
	if got := slices.Collect(x.ofPods.positions.Overlapping(a.indexName())); len(got) != 2 {
		t.Errorf("%s visits %d sources, want only its entry and the default ID", a, len(got))
	}
}

func TestIndexesAgreeWithASearchThroughAllSources(t *testing.T) {
	for seed := range uint64(50) {
		random := randomrecords.New(seed)
		var records []any
		var m method
		for range 20 {
			records = append(records, random.Entry(""))
			known := account{"main", random.Pick("a", "b", "a-b"), random.Pick("a", "b", "a-b")}
			m.known.add(known, known)
		}
		x := newIdentities(setup{}.options().TrustDomain, records)

		for range 20 {
			a := account{random.Pick("main", "north"), random.Pick("a", "b", anyName), random.Pick("a", "b", anyName)}
			id := random.Pattern()
			var serving []source
			var holder *source
			for i, s := range x.sources {
				if _, overlap := a.intersect(s.accounts); overlap && s.pods {
					serving = append(serving, s)
				}
				isOwn := s.pods && a.contains(s.holders(id))
				if holder == nil && identity.MayGive(s.template, s.selectors, id) && !isOwn {
					holder = &x.sources[i]
				}
			}
			if got := x.ofPods.overlapping(a); !reflect.DeepEqual(got, serving) {
				t.Fatalf("seed %d: the sources for %s = %v, want %v", seed, a, got, serving)
			}
			if got := x.otherHolder(id, a); got != holder {
				t.Fatalf("seed %d: the other holder of %s for %s = %v, want %v", seed, id, a, got, holder)
			}

			bound := account{"main", random.Pick("a", "a*", "*b", anyName), random.Pick("b", "a*b", "?", anyName)}
			want := slices.DeleteFunc(slices.Clone(m.known.values), func(a account) bool {
				return !matchesGlob(bound.namespace, a.namespace) || !matchesGlob(bound.name, a.name)
			})
			if got := m.knownIn(bound); !slices.Equal(got, want) {
				t.Fatalf("seed %d: the known accounts in %s = %v, want %v", seed, bound, got, want)
			}
		}
	}
}
