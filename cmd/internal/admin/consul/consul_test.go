package consul

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

func options() Options {
	return Options{TrustDomain: spiffeid.RequireTrustDomainFromString("example.org"), AllPods: true}
}

const (
	asHCL = `Kind = "service-intentions"
Name = "api"
Sources = [
  {
    Name = "web"
    Permissions = [
      { Action = "allow", HTTP { PathPrefix = "/v1/", Methods = ["get"],
        Header = [{ Name = "X-A", Present = true }] } },
      { Action = "deny", HTTP { PathPrefix = "/" } },
    ]
  },
  { Name = "*", Action = "deny" },
]`
	asJSON = `[{"Kind": "service-intentions", "Name": "api", "CreateIndex": 7, "Meta": {"a": "b", "A": "c"},
  "Sources": [
  {"Name": "web", "Precedence": 9, "Type": "consul", "Permissions": [{"Action": "allow", "HTTP":
    {"path_prefix": "/v1/", "Methods": ["GET"], "Header": [{"Name": "x-a", "Present": true}]}}]}]}]`
	asYAML = `apiVersion: v1
kind: Service
metadata: {name: api}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: api}
spec:
  destination: {name: api}
  sources:
    - name: web
      permissions:
        - action: allow
          http: {pathPrefix: /v1/, methods: [GET], header: [{name: x-a, present: true}]}
---
kind: List
items:
  - kind: ServiceIntentions
    spec: {destination: {name: "*"}, sources: [{name: "*", action: deny}]}
`
)

// to returns an entry in YAML's short form.
func to(name string, sources ...string) string {
	return fmt.Sprintf("---\n{kind: service-intentions, name: %s, sources: [{%s}]}\n",
		name, strings.Join(sources, "}, {"))
}

func TestIntentions(t *testing.T) {
	const (
		anyone, web = `name: "*", action: allow`, "name: web, action: allow"
		inShop      = "{kind: ServiceIntentions, metadata: {namespace: shop}, spec: {destination: {name: api}, " +
			"sources: [{" + web + "}]}}"
	)
	v1 := []string{"allow default/web default/api [GET /v1/* x-a]"}
	for name, c := range map[string]struct {
		text    string
		change  func(*Options)
		want    []string
		leftOut string
	}{
		"HCL": {text: asHCL, want: v1}, "JSON": {text: asJSON, want: v1}, "YAML": {text: asYAML, want: v1},
		"exception": {
			text: to("api", anyone, "name: bad, action: deny"),
			want: []string{"deny default/bad default/api []", "allow default/* default/api []"},
		},
		"a wildcard needs a decision": {
			text:   to("api", anyone, web, "name: bad, action: deny") + to(`"*"`, web),
			change: func(o *Options) { o.AllPods = false },
			want:   []string{"allow default/web default/api []"}, leftOut: "--all-pods",
		},
		"a source inherits no wildcard": {
			text: to(`"*", namespace: "*"`, anyone),
			want: []string{"allow default/* * []"},
		},
		"a peer inherits no namespace": {
			text:   to("api, namespace: shop", web+", peer: far"),
			change: func(o *Options) { o.Peers = []string{"far=far.org"} },
			want:   []string{"allow spiffe://far.org/ns/default/web shop/api []"},
		},
		"a deny in a partition that may be the own": {
			text: to("api", anyone, "name: bad, partition: p, action: deny"), leftOut: "--partition",
			want: []string{"deny default/bad default/api []", "allow default/* default/api []"},
		},
		"the default reaches no further than a star": {
			text: to("db", `name: "*", action: deny`), change: func(o *Options) { o.DefaultAllow = true },
			want: []string{"deny default/* default/db []", "allow default/* default/* []"},
		},
		"a peer's namespace does not widen the default": {
			text:   to("db", `name: "*", action: deny`, web+", peer: far, namespace: n"),
			change: func(o *Options) { o.DefaultAllow = true }, leftOut: "--peer",
			want: []string{"deny default/* default/db []", "allow default/* default/* []"},
		},
		"the default namespace by its name": {
			text:   to("api", anyone, "name: bad, namespace: default, action: deny"),
			change: func(o *Options) { o.Namespace = "shop" },
			want:   []string{"deny shop/bad shop/api []", "allow shop/* shop/api []"},
		},
		"whole segments": {
			text: to("api", "name: web, permissions: [{action: deny, http: {pathPrefix: /v1/admin}}, "+
				"{action: allow, http: {pathPrefix: /v1}}]"),
			change: func(o *Options) { o.WholeSegments = true },
			want: []string{
				"allow default/web default/api [* /v1 * /v1/*]",
				"deny default/web default/api [* /v1/admin * /v1/admin/*]",
			},
		},
		"exception to an exception": {
			text: to(`"*"`, anyone) + to("db", web, `name: "*", action: deny`),
			want: []string{"allow default/web default/db []", "allow default/* default/web []"}, leftOut: "exception",
		},
		"part of a segment": {
			text: to("api", "name: web, permissions: [{action: allow, http: {pathPrefix: /v1}}]"),
			want: []string{"allow default/web default/api [* /v1 * /v1/*]"}, leftOut: "whole path segments",
		},
		"a star is no wildcard": {
			text:    to("api", "name: web, permissions: [{action: allow, http: {pathExact: /*}}]"),
			leftOut: "a path with *",
		},
		"token for one request": {
			text:    to("api", "name: web, permissions: [{action: allow, jwt: {providers: [{name: p}]}}]"),
			leftOut: "a JWT",
		},
		"token for all": {
			text: to(`"*"`, anyone) + to("api, jwt: {providers: [{name: p}]}", web), leftOut: "requires a JWT",
			want: []string{
				"deny default/web default/api []", "deny default/* default/api []", "allow default/* default/* []",
			},
		},
		"sameness group": {
			text: to("api", anyone, "name: bad, samenessGroup: g, action: deny"), leftOut: "sameness",
			want: []string{"deny default/bad default/api []", "allow default/* default/api []"},
		},
		"unknown peer":    {text: to("api", web+", peer: far"), leftOut: "--peer"},
		"other partition": {text: to("api", web+", partition: p"), leftOut: "--partition"},
		"own partition": {
			text: to("api", web+", partition: p"), change: func(o *Options) { o.Partition = "p" },
			want: []string{"allow default/web default/api []"},
		},
		"mirrored": {
			text: inShop, change: func(o *Options) { o.Mirror = true }, want: []string{"allow shop/web shop/api []"},
		},
		"one namespace": {
			text: inShop, change: func(o *Options) { o.Namespace = "n" }, want: []string{"allow n/web n/api []"},
		},
	} {
		o := options()
		if c.change != nil {
			c.change(&o)
		}
		rules, report, err := Intentions([]File{{"f", []byte(c.text)}}, o)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		var got []string
		for _, r := range rules {
			short := strings.NewReplacer("spiffe://example.org/ns/", "", "/sa/", "/")
			got = append(got, short.Replace(fmt.Sprintf("%s %s %s %v", r.Action, r.From, r.To, r.HTTP)))
		}
		left := strings.Join(report.LeftOut, "\n")
		if !slices.Equal(got, c.want) || !strings.Contains(left, c.leftOut) || c.leftOut == "" && left != "" {
			t.Errorf("%s: got %q, left out: %s", name, got, left)
		}
	}
}

func TestIntentionsRefuseBadInput(t *testing.T) {
	refused := func(text string, o Options, want string) {
		t.Helper()
		got, _, err := Intentions([]File{{"f", []byte(text)}}, o)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) || got != nil {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
	for _, text := range []string{asHCL, asJSON} {
		for n := range len(text) {
			refused(text[:n], options(), "")
		}
	}
	good := to("api", "name: web, action: allow")
	for text, want := range map[string]string{
		asHCL + "\n" + asHCL:     "set twice",
		good + good:              "keeps only one",
		"kind: Service":          "have no ServiceIntentions",
		"kind: ServiceIntention": "expected ServiceIntentions",
		to("api", "name: web"):   "expected allow or deny",
		to("api", "name: web, action: allow, port: 1"): "api.sources.port: unknown field",
		to("api", "name: a/b, action: allow"):          "cannot be part of a SPIFFE ID",
		to("api", "name: a, Name: b, action: allow"):   "set twice",
		to("a, partition: p", "name: b, action: deny"): "--partition",

		to("api", "name: a, action: allow", "name: a, action: deny"):               "listed twice",
		to("api", "name: web, permissions: [{action: allow}]"):                     "Add a path, methods or headers",
		strings.Replace(asYAML, "{name: api}\nspec", "{namespace: shop}\nspec", 1): "--mirror-namespaces",
	} {
		refused(text, options(), want)
	}
	o := options()
	o.Services = []string{"web=spiffe://example.org/ns/default/sa/api"}
	refused(good, o, "is already covered by")
	o.Services = []string{"web=spiffe://other.org/web"}
	refused(good, o, "not in trust domain")
	o.Services, o.Peers = nil, []string{"far=example.org"}
	refused(good, o, "a different trust domain")
	o.Peers, o.Namespace = nil, "shop"
	refused(to("api, namespace: shop", "name: web, action: allow"), o, "would merge")
}

func FuzzIntentions(f *testing.F) {
	for _, text := range []string{asHCL, asJSON, asYAML} {
		f.Add([]byte(text), false)
	}
	f.Fuzz(func(t *testing.T, data []byte, defaultAllow bool) {
		o := options()
		o.DefaultAllow = defaultAllow
		rules, _, err := Intentions([]File{{"f", data}}, o)
		if err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Fatal(err)
		}
		for _, r := range rules {
			if !strings.HasPrefix(string(r.From), "spiffe://example.org/ns/") {
				t.Errorf("a rule is about %s, which is no pod", r.From)
			}
		}
	})
}
