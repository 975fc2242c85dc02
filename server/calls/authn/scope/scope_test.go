package scope

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

const td = "spiffe://example.org"

var domain = spiffeid.RequireTrustDomainFromString(td)

func team(name string) *identity.Scope {
	return &identity.Scope{
		Name: name, IDs: []identity.Pattern{identity.Pattern(td + "/ns/" + name + "/*")},
		Selectors: selectors("k8s:ns:" + name), Secrets: []string{name + "/", "transit/" + name},
		DNSNames: []string{"*." + name + ".example.org", name},
	}
}

func selectors(text string) (sel []identity.Selector) {
	for s := range strings.FieldsSeq(text) {
		sel = append(sel, identity.Selector(s))
	}
	return identity.SortSelectors(sel)
}

func entry(sel, path string, edits ...func(*identity.Entry)) *identity.Entry {
	e := &identity.Entry{Selectors: selectors(sel), SPIFFEID: td + path}
	for _, edit := range edits {
		edit(e)
	}
	return e
}

func rule(from, to string) *identity.Intention {
	return &identity.Intention{From: identity.Pattern(td + from), To: identity.Pattern(td + to)}
}

func want(t *testing.T, what any, err error, why string) {
	t.Helper()
	if why == "" && err != nil ||
		why != "" && (!errors.Is(err, identity.ErrDenied) || !strings.Contains(err.Error(), why)) {
		t.Errorf("%+v: got %v, want the refusal %q", what, err, why)
	}
}

func TestRecords(t *testing.T) {
	web := func(edit func(*identity.Entry)) any { return entry("k8s:ns:shop", "/ns/shop/web", edit) }
	dns := func(name string) any { return web(func(e *identity.Entry) { e.DNSNames = []string{name} }) }
	common := func(name string) any { return web(func(e *identity.Entry) { e.CommonName = name }) }
	account := func(path, name string) any {
		return &identity.ACMEAccount{SPIFFEID: td + path, ACMERules: identity.ACMERules{DNSNames: []string{name}}}
	}
	usual := Defaults{domain, []identity.KubeCluster{{Name: "main", DefaultID: identity.DefaultKubeID}}}
	for _, c := range []struct {
		record any
		why    string
	}{
		{entry("k8s:ns:shop k8s:sa:web", "/ns/shop/web"), ""},
		{entry("k8s:ns:shop", "/ns/{k8s:ns}/app/{k8s:sa}"), ""},
		{entry("k8s:ns:shop k8s:sa:shop", "/ns/{k8s:sa}/x"), ""},
		{entry("k8s:ns:shop", "/ns/{k8s:sa}/x"), "can yield"},
		{entry("k8s:ns:shop k8s:sa:shop k8s:sa:pay", "/ns/{k8s:sa}/x"), "can yield"},
		{entry("k8s:ns:shop", "/ns/shop{k8s:sa}/x"), "can yield"},
		{entry("k8s:ns:shop", "/ns/shop/{"), "can yield"},
		{entry("k8s:ns:shop", "/ns/shop"), "not within the scope's IDs"},
		{entry("k8s:ns:shop", "/ns/shopping/x"), "not within the scope's IDs"},
		{entry("k8s:sa:web", "/ns/shop/web"), "workloads outside"},
		{entry("k8s:ns:pay", "/ns/shop/web"), "workloads outside"},
		{web(func(e *identity.Entry) { e.FederatesWith, e.KeepDefault = []string{"partner.org"}, "first" }), ""},
		{web(func(e *identity.Entry) { e.AdminRole, e.AdminScope = identity.AdminReader, "shop" }), "security"},
		{web(func(e *identity.Entry) { e.Admin = true }), "security"},
		{web(func(e *identity.Entry) { e.Downstream = true }), "security"},
		{web(func(e *identity.Entry) { e.JWTClaims = []string{"a=b"} }), "security"},
		{web(func(e *identity.Entry) { e.IPAddresses = []string{"10.0.0.7"} }), "IP addresses"},
		{dns("web.shop.example.org"), ""},
		{dns("*.eu.shop.example.org"), ""},
		{dns("{k8s:sa}.{k8s:ns}.example.org"), ""},
		{dns("shop.example.org"), "DNS name"},
		{dns("*.example.org"), "DNS name"},
		{dns("webshop.example.org"), "DNS name"},
		{dns("{k8s:sa}shop.example.org"), "DNS name"},
		{dns("web.shop.example.org{k8s:sa}"), "DNS name"},
		{dns("pay.example.org\x00.shop.example.org"), "DNS name"},
		{common("web.shop.example.org"), ""},
		{common("{k8s:ns}"), ""},
		{common("postgres"), "common name"},
		{common("shop{k8s:sa}"), "common name"},
		{common("root@x.shop.example.org"), "common name"},
		{rule("/*", "/ns/shop/*"), ""},
		{rule("/ns/pay/web", "/ns/shop/db"), ""},
		{rule("/ns/shop/web", "/ns/pay/db"), "destination"},
		{rule("/ns/shop/web", "/ns/*"), "destination"},
		{&secret.Policy{Prefix: "shop/db/", ID: td + "/*"}, ""},
		{&secret.Policy{Prefix: "transit/shop"}, ""},
		{&secret.Policy{Prefix: "shop/", Guarded: true}, "security"},
		{&secret.Policy{Prefix: "shop"}, "secrets"},
		{&secret.Policy{Prefix: "/", ID: td + "/ns/shop/*", Deny: true}, "secrets"},
		{&secret.Policy{Prefix: "transit/"}, "secrets"},
		{&secret.Policy{Prefix: "database/shop"}, "secrets"},
		{account("/ns/shop/www", "*.shop.example.org"), ""},
		{account("/ns/shop/www", "**.shop.example.org"), ""},
		{account("/ns/shop/www", "**.example.org"), "DNS name"},
		{&identity.ACMEAccount{SPIFFEID: td + "/ns/shop/a", ACMERules: identity.ACMERules{CommonName: "a"}}, "common"},
		{account("/ns/shop/www", "pay.example.org"), "DNS name"},
		{account("/ns/pay/www", "www.shop.example.org"), "IDs"},
		{team("shop"), "security"},
		{&identity.KubeCluster{}, "security"},
		{&identity.RoleBinding{Scope: "shop"}, "security"},
	} {
		shop := Set{team("shop")}
		want(t, c.record, shop.CheckChange(nil, c.record, usual), c.why)
		if held, deleted := shop.Holds(c.record), shop.CheckChange(c.record, nil, usual); held != (c.why == "") ||
			held != (deleted == nil) || (!held && !strings.HasSuffix(deleted.Error(), "record is outside your scope")) {
			t.Errorf("%+v: held is %v, and its deletion gives %v", c.record, held, deleted)
		}
		if Set(nil).CheckChange(nil, c.record, usual) == nil {
			t.Errorf("%+v passes without a scope", c.record)
		}
	}
}

// A new field may give a workload something, so somebody must decide whether whyOutside has to judge it.
func TestEveryFieldWasConsidered(t *testing.T) {
	for record, considered := range map[any]string{
		(*identity.Entry)(nil): "ID Selectors SPIFFEID X509TTL JWTTTL DNSNames Hint FederatesWith Admin AdminRole " +
			"PowerSince Downstream ExpiresAt CreatedAt ManagedBy KeepDefault CommonName IPAddresses AllowChosenNames " +
			"JWTClaims JWTUnique Revision Generation PowerGeneration AdminScope",
		(*identity.Intention)(nil): "ID From To Action Ports HTTP Shadow Note ExpiresAt CreatedAt ManagedBy Revision",
		(*secret.Policy)(nil):      "Prefix ID Can Deny Guarded ManagedBy Revision",
		(*identity.ACMERules)(nil): "DNSNames Challenges TTL MaxClients ManagedBy IPAddresses CommonName",
	} {
		for _, f := range reflect.VisibleFields(reflect.TypeOf(record).Elem()) {
			if !slices.Contains(strings.Fields(considered), f.Name) {
				t.Errorf("%T has the new field %s: judge it in whyOutside, and list it here", record, f.Name)
			}
		}
	}
}

func TestDefaultIDs(t *testing.T) {
	d := Defaults{domain, []identity.KubeCluster{
		{Name: "main", DefaultID: identity.DefaultKubeID}, {Name: "edge", DefaultID: "/{k8s:cluster}/{k8s:ns}"},
		{Name: "bare"},
	}}
	edge := &identity.Scope{
		Name: "edge", IDs: []identity.Pattern{td + "/edge/*"}, Selectors: selectors("k8s:cluster:edge"),
	}
	first := func(e *identity.Entry) { e.KeepDefault = identity.DefaultFirst }
	for e, why := range map[*identity.Entry]string{
		entry("k8s:ns:shop", "/ns/shop/a"):                         "Kubernetes cluster edge",
		entry("k8s:ns:shop", "/ns/shop/a", first):                  "Kubernetes cluster edge",
		entry("k8s:ns:shop k8s:cluster:edge", "/ns/shop/a"):        "Kubernetes cluster edge",
		entry("k8s:ns:shop k8s:cluster:main", "/ns/shop/a"):        "",
		entry("k8s:ns:shop k8s:cluster:bare", "/ns/shop/a"):        "",
		entry("k8s:ns:shop agent:kube-cluster:main", "/ns/shop/a"): "",
		entry("k8s:cluster:edge", "/edge/{k8s:sa}"):                "",
	} {
		set := Set{team("shop"), edge}
		want(t, e, set.CheckChange(nil, e, d), why)
		want(t, e, set.CheckChange(e, nil, d), why)
	}
	if got := ForeignDefaults(team("shop"), d); !slices.Equal(got, []string{"edge"}) {
		t.Errorf("shop has foreign defaults in %v", got)
	}
	hosts := Set{{Name: "hosts", IDs: []identity.Pattern{td + "/host/*"}, Selectors: selectors("agent:label:team:a")}}
	want(t, "processes", hosts.CheckChange(nil, entry("agent:label:team:a unix:uid:0", "/host/a"), d), "")
	want(t, "their pods", hosts.CheckChange(nil, entry("agent:label:team:a", "/host/a"), d), "default ID")
	hosts[0].Selectors = nil
	want(t, "no selectors", hosts.CheckChange(nil, entry("agent:id:a unix:uid:0", "/host/a"), d), "has no selectors")
}

func TestScopesDoNotAddUp(t *testing.T) {
	both, shop := Set{team("pay"), team("shop")}, Set{team("shop")}
	ours, theirs := entry("k8s:ns:shop", "/ns/shop/a"), entry("k8s:ns:pay", "/ns/pay/a")
	want(t, "a move between both", both.CheckChange(ours, theirs, Defaults{}), "")
	want(t, "a move out", shop.CheckChange(ours, theirs, Defaults{}), "outside")
	want(t, "a move in", shop.CheckChange(theirs, ours, Defaults{}), "outside")
	want(t, "a mix", both.CheckChange(nil, entry("k8s:ns:shop", "/ns/pay/a"), Defaults{}), "in shop, the ID")
	want(t, "mixed names", both.CheckSVID(td+"/ns/pay/a", []string{"a.shop.example.org"}, "", nil), "DNS name")
	want(t, "its names", both.CheckSVID(td+"/ns/pay/a", []string{"a.pay.example.org"}, "pay", nil), "")
}

func TestOwners(t *testing.T) {
	by := func(owner string) *identity.Entry {
		return entry("k8s:cluster:edge k8s:ns:shop", "/ns/shop/a", func(e *identity.Entry) { e.ManagedBy = owner })
	}
	shop, edge := team("shop"), team("shop")
	edge.Selectors = selectors("k8s:cluster:edge")
	own, other := by("workloadidentity/edge/a"), by("workloadidentity/main/a")
	want(t, "files", Set{shop}.CheckChange(nil, by("git"), Defaults{}), "")
	want(t, "its cluster", Set{edge}.CheckChange(nil, own, Defaults{}), "")
	want(t, "another", Set{edge}.CheckChange(own, other, Defaults{}), "owner")
	want(t, "no cluster", Set{shop}.CheckChange(nil, own, Defaults{}), "owner")
	want(t, "the owner stays", Set{shop}.CheckChange(own, own, Defaults{}), "")
}

func TestNormalize(t *testing.T) {
	in := *team("shop")
	in.IDs, in.Since = append(in.IDs, td+"/a", td+"/a"), 7
	if s, err := Normalize(domain, in); err != nil || len(s.IDs) != 2 || s.IDs[0] != td+"/a" || s.Since != 0 {
		t.Errorf("got %+v, %v", s, err)
	}
	for why, edit := range map[string]func(*identity.Scope){
		"scope name":            func(s *identity.Scope) { s.Name = "a@b" },
		"scope is empty":        func(s *identity.Scope) { s.IDs, s.Secrets = nil, nil },
		"also needs SPIFFE IDs": func(s *identity.Scope) { s.IDs = nil },
		"whole trust domain":    func(s *identity.Scope) { s.IDs[0] = td },
		"which is reserved":     func(s *identity.Scope) { s.IDs[0] = td + "/countersign/*" },
		"not in trust domain":   func(s *identity.Scope) { s.IDs[0] = "spiffe://partner.org/a/*" },
		"a prefix that ends":    func(s *identity.Scope) { s.IDs[0] = td + "/shop*" },
		"between them":          func(s *identity.Scope) { s.Selectors = selectors("k8s:ns:a k8s:ns:b") },
		"on every node":         func(s *identity.Scope) { s.Selectors = selectors("unix:uid:1000") },
		"unknown kind":          func(s *identity.Scope) { s.Selectors = selectors("k8s:namespace:a") },
		"all secrets":           func(s *identity.Scope) { s.Secrets[0] = "/" },
		"traversal":             func(s *identity.Scope) { s.Secrets[0] = "shop/../" },
		"DNS name":              func(s *identity.Scope) { s.DNSNames[0] = "*shop.example.org" },
		"for each is 64":        func(s *identity.Scope) { s.Secrets = make([]string, maxItems+1) },
	} {
		s := team("shop")
		edit(s)
		_, err := Normalize(domain, *s)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), why) {
			t.Errorf("%s: got %v", why, err)
		}
	}
}

func TestOverlap(t *testing.T) {
	for shared, edit := range map[string]func(*identity.Scope){
		"":          func(*identity.Scope) {},
		"IDs":       func(s *identity.Scope) { s.IDs[0] = td + "/ns/*" },
		"secrets":   func(s *identity.Scope) { s.Secrets[0] = "shop/db" },
		"workloads": func(s *identity.Scope) { s.Selectors = selectors("k8s:ns:shop k8s:sa:a") },
		"DNS names": func(s *identity.Scope) { s.DNSNames[0] = "*.example.org" },
	} {
		pay := team("pay")
		edit(pay)
		if got := Overlap(team("shop"), pay); !strings.Contains(got, shared) || shared == "" && got != "" {
			t.Errorf("want %q, got %q", shared, got)
		}
	}
}
