package controller

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// namingOf takes the default IDs of kube clusters main and edge, and entries as "PATH SELECTOR...; ...". It puts k8s:
// before each placeholder.
func namingOf(main, edge, entries string) *naming {
	long := strings.NewReplacer("{", "{k8s:", "none", "").Replace
	m := newMirror(nil, 0, func(string) bool { return false }, nil)
	for i, text := range strings.Split(entries, ";") {
		if words := strings.Fields(long(text)); len(words) > 0 {
			e := &identity.Entry{ID: fmt.Sprint("e", i), SPIFFEID: "spiffe://example.org" + words[0]}
			for _, s := range words[1:] {
				e.Selectors = append(e.Selectors, identity.Selector(s))
			}
			m.put(e)
		}
	}
	defaults := map[string]string{"main": long(cmp.Or(main, "/ns/{ns}/sa/{sa}"))}
	if edge != "" {
		defaults["edge"] = long(edge)
	}
	return &naming{spiffeid.RequireTrustDomainFromString("example.org"), "main", defaults, m.within}
}

// expectPattern takes a path, a whole pattern, or words of a refusal.
func expectPattern(t *testing.T, what any, got identity.Pattern, err error, want string) {
	t.Helper()
	good := errors.Is(err, identity.ErrInvalid) && strings.Contains(err.Error(), want)
	if strings.Contains(want, "/") {
		good = err == nil && strings.TrimPrefix(string(got), "spiffe://example.org") == want
	}
	if !good {
		t.Errorf("%.200v: got %s, %v; want %s", what, got, err, want)
	}
}

func TestIntentionDestinations(t *testing.T) {
	const db, all = "serviceAccount: db", "namespace: shop"
	const others, nobody = "to other workloads", "gives it to pods in that namespace"
	const edge = "/edge/{ns}/{sa}"
	for _, c := range []struct{ main, edge, entries, to, want string }{
		{"", "", "", db, "/ns/shop/sa/db"},
		{"", "", "", all, "/ns/shop/sa/*"},
		{"", "", "", "spiffeID: ~/ns/shop/*", "/ns/shop/*"},
		{"", "", "", "namespace: shop2", others},
		{"", "", "", "spiffeID: ~/ns/sho/sa/shop", others},
		{"", "", "", "spiffeID: ~/ns/*", others},
		{"", "", "", "spiffeID: ~/ns/shop*", "a prefix that ends in"},
		{"", "", "", "spiffeID: ~/ns/shop/../bank/*", "dot segments"},
		{"", "", "", "spiffeID: ~/*", "covers all of them"},
		{"", "", "", "spiffeID: ~/shop/db", nobody},
		{"", "", "", "spiffeID: spiffe://partner.org/ns/shop/sa/db", "this trust domain"},
		{"", "", "", "spiffeID: ~" + strings.Repeat("/a", 33), "32 path segments"},
		{"", "", "", "serviceAccount: '*'", "is not a valid"},
		{"", "", "", "", "exactly one way"},
		// Other default IDs.
		{"none", "", "", db, "no default ID"},
		{"/sa/{sa}", "", "", db, "cannot select pods by"},
		{"/sa/{sa}", "", "", "spiffeID: ~/sa/shop", others},
		{"/team/{ns}", "", "", all, "/team/shop"},
		{"/team/{ns}", "", "", db, "cannot select pods by"},
		{"/sa/{sa}/{ns}", "", "", db, "/sa/db/shop"},
		{"/sa/{sa}/{ns}", "", "", all, "cannot select pods by"},
		{"/sa/{sa}/{ns}", "", "", "spiffeID: ~/sa/shop/*", others},
		{"/w/{ns}_{sa}", "", "", db, "/w/shop_db"},
		{"/w/{ns}_{sa}", "", "", all, "cannot select pods by"},
		{"/w/{ns}_{sa}", "", "", "spiffeID: ~/w/bank_shop", others},
		{"/w/{ns}-{sa}", "", "", db, others},
		{"/w/t-{ns}/{sa}/{pod-name}", "", "", db, "/w/t-shop/db/*"},
		{"/{sa}/{ns}", "", "", "serviceAccount: countersign", "outside this trust domain's workloads"},
		// Entries and WorkloadIdentities.
		{"", "", "/apps/{ns}/db k8s:cluster:main", "spiffeID: ~/apps/shop/db", "/apps/shop/db"},
		{"", "", "/apps/{ns}/db k8s:cluster:main", "spiffeID: ~/apps/shop2/db", others},
		{"", "", "/apps/{ns}/db k8s:ns:bank", "spiffeID: ~/apps/shop/db", nobody},
		{"", "", "/apps/{ns}/db k8s:ns:shop", "spiffeID: ~/apps/bank/db", nobody},
		{"", "", "/db k8s:ns:shop; /db2 k8s:ns:bank", "spiffeID: ~/db", "/db"},
		{"", "", "/db k8s:ns-label:kubernetes.io/metadata.name:shop", "spiffeID: ~/db", "/db"},
		{"", "", "/db k8s:ns:shop; /db unix:uid:0", "spiffeID: ~/db", "entry e1 can give"},
		{"", "", "/apps/db k8s:ns:shop", "spiffeID: ~/apps/*", "the prefix does not include"},
		{"", "", "/ns/shop/sa/vault k8s:ns:bank", all, "entry e0 can give"},
		{"", "", "/ns/shop/sa/vault k8s:ns:bank", db, "/ns/shop/sa/db"},
		{"", "", "/ns/{ns}/sa/{sa} k8s:ns:bank", all, "/ns/shop/sa/*"},
		// Several kube clusters.
		{"", edge, "", db, "/ns/shop/sa/db"},
		{"", edge, "", "spiffeID: ~/edge/shop/db", "Kubernetes cluster edge can give"},
		{"/{ns}/{sa}", "/shop/{ns}/{sa}", "", all, "Kubernetes cluster edge can give"},
		{"", "/ns/{ns}/edge/{sa}", "", "spiffeID: ~/ns/shop/*", "Kubernetes cluster edge can give"},
		{"", "/ns/{ns}/sa/{sa}", "", db, "/ns/shop/sa/db"},
		{"", edge, "/db k8s:ns:shop k8s:cluster:edge", "spiffeID: ~/db", others},
		{"", edge, "/db k8s:ns:shop", "spiffeID: ~/db", "every Kubernetes cluster"},
		{"", edge, "/c/{cluster}/{ns} k8s:cluster:main", "spiffeID: ~/c/main/shop", "/c/main/shop"},
		{"", edge, "/c/{cluster}/{ns} k8s:cluster:main", "spiffeID: ~/c/edge/shop", nobody},
	} {
		n, o := namingOf(c.main, c.edge, c.entries), named("a")
		o.Spec = specOf(t, "to: {"+c.to+"}")
		to, err := n.destinationOf(o)
		if err == nil {
			err = n.judge("shop", to).err
		}
		expectPattern(t, c, to, err, c.want)
	}
}

// For every pair of templates: a pattern that covers an ID of another namespace's pod is never shop's own.
func TestOwnershipAgainstExpansion(t *testing.T) {
	shapes := []string{
		"/{ns}/{sa}", "/{sa}/{ns}", "/shop/{ns}/{sa}", "/{ns}_{sa}/a", "/{sa}_{ns}/a", "/{ns}-{sa}/a", "/a-{ns}/{sa}",
		"/{ns}-a/{sa}", "/{ns}/{ns}", "/{ns}", "/shop/{sa}",
	}
	names := []string{"shop", "a", "shop-a", "a-shop"}
	for _, usual := range shapes {
		for _, entry := range shapes {
			n := namingOf(usual, "", entry+" k8s:cluster:main")
			for _, namespace := range names[1:] {
				for _, account := range names {
					fill := strings.NewReplacer("{ns}", namespace, "{sa}", account).Replace
					for _, to := range identity.PatternsOf("spiffe://example.org" + fill(entry)) {
						if n.judge("shop", to).err == nil {
							t.Errorf("%s and %s: shop may open %s of %s", usual, entry, to, namespace)
						}
					}
				}
			}
		}
	}
}

func TestIntentionSpecs(t *testing.T) {
	const from = "from: {namespace: a}, "
	for _, c := range [][2]string{
		{"from: {serviceAccount: web}", "/ns/shop/sa/web"},
		{"from: {namespace: bank, serviceAccount: web}", "/ns/bank/sa/web"},
		{"from: {namespace: bank, cluster: edge}", "/edge/bank/*"},
		{"from: {spiffeID: ~/vm/*}", "/vm/*"},
		{"from: {trustDomain: partner.org}", "spiffe://partner.org/*"},
		{"from: {trustDomain: ~/web}", "expected a name"},
		{"from: {namespace: bank, cluster: east}", "is not registered"},
		{"from: {namespace: a/b}", "is not a valid"},
		{"from: {namespace: bank, trustDomain: partner.org}", "exactly one way"},
		{"from: {cluster: edge, spiffeID: ~/web}", "exactly one way"},
		{"from: {}", "exactly one way"},
		{from + "ports: [65616]", "port 65616"},
		{from + "expiresAt: '0001-01-01T00:00:00Z'", "expiresAt"},
		{from + "expiresAt: soon", "expiresAt"},
		{from + "http: [{headers: [{name: cookie, value: x}]}]", "not secret"},
		{from + "http: [{path: /" + strings.Repeat("<", 700) + "}]", "the limit is 4096"},
	} {
		o := named("a")
		o.Spec = specOf(t, "action: allow, "+c[0])
		r, err := namingOf("", "/edge/{ns}/{sa}", "").ruleOf(o, "spiffe://example.org/db")
		expectPattern(t, c[0], cmp.Or(r, &identity.Intention{}).From, err, c[1])
	}
}
