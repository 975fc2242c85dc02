//go:build integration

package kube

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	rbacv1 "k8s.io/api/rbac/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/deploy"
	"countersign.io/countersign/integration/internal/harness"
)

type object = harness.KubeObject

const resourcesAPI = "/apis/countersign.io/v1alpha1/"

// crds applies the chart's CustomResourceDefinitions, as Helm does.
func crds(k *harness.KubeAPI) {
	k.T.Helper()
	files, err := filepath.Glob("../deploy/chart/crds/*.yaml")
	if err != nil || len(files) != 5 {
		k.T.Fatal(files, err)
	}
	for _, f := range files {
		crd(k, strings.TrimSuffix(filepath.Base(f), ".yaml"))
	}
}

// crd applies one definition, and waits until the API server has it.
func crd(k *harness.KubeAPI, plural string) {
	k.T.Helper()
	raw, err := os.ReadFile("../deploy/chart/crds/" + plural + ".yaml")
	if err != nil {
		k.T.Fatal(err)
	}
	var crd object
	if err := yaml.UnmarshalStrict(raw, &crd); err != nil {
		k.T.Fatalf("%s: %v", plural, err)
	}
	k.Must(http.MethodPost, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd, nil)
	for limit := time.Now().Add(time.Minute); k.Do(http.MethodGet, resourcesAPI+plural, nil, nil) != nil; {
		if time.Now().After(limit) {
			k.T.Fatalf("%s are not served", plural)
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func putResource(k *harness.KubeAPI, plural, name string, spec object) error {
	kind := map[string]string{
		"workloadidentities": "WorkloadIdentity", "federatedtrustdomains": "FederatedTrustDomain",
		"kubeclusters": "KubeCluster",
	}[plural]
	o := object{"apiVersion": "countersign.io/v1alpha1", "kind": kind,
		"metadata": object{"name": name}, "spec": spec}
	if err := k.Do(http.MethodGet, resourcesAPI+plural+"/"+name, nil, nil); err != nil {
		return k.Do(http.MethodPost, resourcesAPI+plural, o, nil)
	}
	return k.Patch(resourcesAPI+plural+"/"+name, object{"spec": spec})
}

func becomes(w *harness.World, k *harness.KubeAPI, plural, name, status, reason string,
	says ...string) object {
	w.T.Helper()
	var o object
	w.Eventually(fmt.Sprintf("%s %s is Ready=%s, %s", plural, name, status, reason), func() error {
		o = nil
		if err := k.Do(http.MethodGet, resourcesAPI+plural+"/"+name, nil, &o); err != nil {
			return err
		}
		s, r, m := o.Ready()
		if s != status || r != reason {
			return fmt.Errorf("Ready=%s, %s: %s", s, r, m)
		}
		for _, want := range says {
			if !strings.Contains(m, want) {
				return fmt.Errorf("it does not say %q: %s", want, m)
			}
		}
		return nil
	})
	return o
}

// chartRules are what the chart allows the members (deploy/chart/templates/members-rbac.yaml).
func chartRules(t *testing.T) []rbacv1.PolicyRule {
	t.Helper()
	raw, err := os.ReadFile("../deploy/chart/templates/members-rbac.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var plain []string
	for _, line := range strings.Split(string(raw), "\n") {
		if !strings.Contains(line, "{{") {
			plain = append(plain, line)
		}
	}
	var out []rbacv1.PolicyRule
	for _, doc := range strings.Split(strings.Join(plain, "\n"), "\n---\n") {
		var role rbacv1.ClusterRole
		if err := yaml.Unmarshal([]byte(doc), &role); err != nil {
			t.Fatalf("%v in\n%s", err, doc)
		}
		out = append(out, role.Rules...)
	}
	return out
}

type resourcesWorld struct {
	*harness.World
	k   *harness.KubeAPI
	ask func(token string) (string, error)
}

// newResources is a cluster of three members whose leader follows the resources of a real API server, with the chart's
// rights.
func newResources(t *testing.T) *resourcesWorld {
	t.Helper()
	k := harness.NewKubeAPI(t, "--feature-gates=ClusterTrustBundle=true",
		"--runtime-config=certificates.k8s.io/v1beta1=true")
	crds(k)
	k.Namespace("countersign")
	config := k.Kubeconfig("members", chartRules(t)...)
	w := harness.NewWorld(t, 3, harness.ShortTTL+fmt.Sprintf(`kubernetes:
  cluster: kube
  kubeconfig: %s
  namespace: countersign
  default_id: /home/{k8s:ns}/{k8s:sa}
  resources: true
  bundle: {namespaces: "countersign.io/bundle=true"}
`, config))
	// As the other tests have it: pods have the usual IDs.
	harness.Register(w, "--token-review", "--kubeconfig", config)
	return &resourcesWorld{w, k, asker(w)}
}

func (w *resourcesWorld) is(token, id string) {
	w.T.Helper()
	began := time.Now()
	w.Eventually("the pod is "+id, func() error {
		got, err := w.ask(token)
		if err != nil {
			return err
		}
		if got != "spiffe://"+harness.TrustDomain+id {
			return fmt.Errorf("it is %s", got)
		}
		return nil
	})
	w.T.Logf("the pod is %s after %v", id, time.Since(began).Round(time.Millisecond))
}

func id(path string) string { return "spiffe://" + harness.TrustDomain + path }

func TestWorkloadIdentity(t *testing.T) {
	t.Parallel()
	w := newResources(t)
	k := w.k
	web := k.Pod("shop", "web", "web", "node-1")
	token := k.Token(web, "countersign")
	w.is(token, "/ns/shop/sa/web")

	if err := putResource(k, "workloadidentities", "web", object{
		"podSelector":      object{"matchLabels": object{"app": "web"}},
		"spiffeIDTemplate": id("/apps/{k8s:ns}/web"), "x509TTL": "10m", "jwtTTL": "1m",
		"dnsNames": []string{"web.{k8s:ns}.svc"}, "hint": "web",
	}); err != nil {
		t.Fatal(err)
	}
	becomes(w.World, k, "workloadidentities", "web", "True", "Ready")
	w.is(token, "/ns/shop/sa/web") // it has no label
	k.Label(web, map[string]any{"app": "web"})
	w.is(token, "/apps/shop/web")
	k.Label(web, map[string]any{"app": "db"})
	w.is(token, "/ns/shop/sa/web")
	k.Label(web, map[string]any{"app": "web"})
	w.is(token, "/apps/shop/web")

	// The namespace's labels.
	if err := putResource(k, "workloadidentities", "team", object{
		"namespaceSelector": object{
			"matchExpressions": []object{{"key": "team", "operator": "In",
				"values": []string{"red", "blue"}}},
		},
		"podSelector": object{"matchExpressions": []object{{"key": "app",
			"operator": "Exists"}}},
		"spiffeIDTemplate": id("/teams/{k8s:ns}/{k8s:sa}"),
	}); err != nil {
		t.Fatal(err)
	}
	o := becomes(w.World, k, "workloadidentities", "team", "True", "Ready", "2 entries")
	if n := len(o.At("status", "entries").([]any)); n != 2 {
		t.Errorf("%d entries, want one for each value", n)
	}
	k.Label(web, map[string]any{"app": "api"})
	w.is(token, "/ns/shop/sa/web")
	if err := k.Patch("/api/v1/namespaces/shop",
		object{"metadata": object{"labels": object{"team": "red"}}}); err != nil {
		t.Fatal(err)
	}
	w.is(token, "/teams/shop/web")
	if err := k.Do(http.MethodDelete, resourcesAPI+"workloadidentities/team", nil, nil); err != nil {
		t.Fatal(err)
	}
	w.is(token, "/ns/shop/sa/web")
	k.Label(web, map[string]any{"app": "web"})
	w.is(token, "/apps/shop/web")

	// The controller reverts a manual edit and a manual deletion.
	made := becomes(w.World, k, "workloadidentities", "web", "True", "Ready").At("status",
		"entries").([]any)[0].(string)
	w.MustAdmin("entry", "update", made, "--id", id("/stolen"))
	w.is(token, "/apps/shop/web")
	w.MustAdmin("entry", "delete", made)
	w.is(token, "/apps/shop/web")
	// The controller uses the admin API on the leader's socket, so both the edit and its reversal are in the audit log.
	if out, err := w.Leader(w.Ctx).Admin(w.Ctx, w.Bin, "audit", "query", "-o", "json"); err != nil ||
		strings.Count(out, `"action":"admin.update_entry"`) < 2 {
		t.Errorf("audit: %v %s", err, out)
	}

	for _, m := range w.Members {
		if raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.PID())); err == nil {
			for _, line := range strings.Split(string(raw), "\n") {
				if strings.HasPrefix(line, "VmRSS") {
					t.Logf("%s leads=%t %s", m.Name, m == w.Leader(w.Ctx), line)
				}
			}
		}
	}
	// A new leader takes over, and removes the entries of a deleted resource.
	first := w.Leader(w.Ctx)
	first.Kill()
	if first == w.Members[0] {
		t.Log("the member that is asked led: it is started again")
	}
	if err := w.RestartMember(w.Ctx, first); err != nil {
		t.Fatal(err)
	}
	w.Eventually("there is a leader", func() error {
		if w.Leader(w.Ctx) == nil {
			return errors.New("none")
		}
		return nil
	})
	w.ask = asker(w.World)
	if err := k.Do(http.MethodDelete, resourcesAPI+"workloadidentities/web", nil, nil); err != nil {
		t.Fatal(err)
	}
	w.is(token, "/ns/shop/sa/web")
	w.Eventually("the resource is gone", func() error {
		if k.Do(http.MethodGet, resourcesAPI+"workloadidentities/web", nil, nil) == nil {
			return errors.New("it is there")
		}
		return nil
	})
	if out := w.MustAdmin("entry", "list"); strings.Contains(out, "/apps/") {
		t.Errorf("an entry is left:\n%s", out)
	}
}

// TestWorkloadIdentityEdited: pods keep the ID by which others know them while a new one is introduced, and lose none
// by an edit that does not say so.
func TestWorkloadIdentityEdited(t *testing.T) {
	t.Parallel()
	w := newResources(t)
	k := w.k
	web := k.Pod("shop", "web", "web", "node-1")
	k.Label(web, map[string]any{"app": "web"})
	token := k.Token(web, "countersign")
	spec := func(edit object) object {
		out := object{
			"podSelector":      object{"matchLabels": object{"app": "web"}},
			"spiffeIDTemplate": id("/apps/{k8s:ns}/web"),
		}
		for key, v := range edit {
			out[key] = v
		}
		return out
	}
	if err := putResource(k, "workloadidentities", "web", spec(nil)); err != nil {
		t.Fatal(err)
	}
	var mayLose, query string
	put := func(edit object) error { // as kubectl replace does
		const path = resourcesAPI + "workloadidentities/web"
		for {
			var o object
			if err := k.Do(http.MethodGet, path, nil, &o); err != nil {
				return err
			}
			o["spec"] = spec(edit)
			o["metadata"].(map[string]any)["annotations"] = object{"countersign.io/may-lose": mayLose}
			if err := k.Do(http.MethodPut, path+query, o, nil); err == nil ||
				!strings.Contains(err.Error(), "the object has been modified") {
				return err
			}
		}
	}
	ask := askerOfAll(w.World)
	const usual = "/ns/shop/sa/web"
	ids := func(want ...string) {
		t.Helper()
		w.Eventually(fmt.Sprintf("the pod is %v", want), func() error {
			got, err := ask(token)
			if err != nil && strings.Contains(err.Error(), "Reconnect with") { // nobody renews the asker's short SVID
				ask = askerOfAll(w.World)
			}
			for i := range got {
				got[i] = strings.TrimPrefix(got[i], id(""))
			}
			if err != nil || !slices.Equal(got, want) {
				return fmt.Errorf("it is %v, %v", got, err)
			}
			return nil
		})
	}
	for _, c := range []struct {
		keep string
		want []string
		says string
	}{
		{"First", []string{usual, "/apps/shop/web"}, "after their default ID"},
		{"Last", []string{"/apps/shop/web", usual}, "before their default ID"},
		{"", []string{"/apps/shop/web"}, "in place of their default ID"},
	} {
		edit := object{"federatesWith": []string{"nobody.org"}}
		if c.keep != "" {
			edit["keepDefaultID"] = c.keep
		}
		if err := put(edit); err != nil {
			t.Fatal(err)
		}
		becomes(w.World, k, "workloadidentities", "web", "True", "Ready", c.says, "see condition FederatesWith")
		ids(c.want...)
	}
	if err := put(object{"keepDefaultID": "Second"}); err == nil ||
		!strings.Contains(err.Error(), "First") {
		t.Errorf("keepDefaultID: Second: %v", err)
	}
	w.Eventually("the pod is counted", func() error {
		if n := becomes(w.World, k, "workloadidentities", "web", "True", "Ready").
			At("status", "podsMatched"); fmt.Sprint(n) != "1" {
			return fmt.Errorf("%v pods", n)
		}
		return nil
	})

	// The chart's policy, which the API server takes up in its own time.
	objects, err := deploy.Render(deploy.Options{Values: map[string]any{"trustDomain": harness.TrustDomain,
		"seal": map[string]any{"onVolume": true}, "resources": true}})
	if err != nil {
		t.Fatal(err)
	}
	for _, doc := range strings.Split(string(objects), "\n---\n") {
		if strings.Contains(doc, "name: countersign-edits\n") {
			k.Apply("policy", []byte(doc))
		}
	}
	const had = "/apps/{k8s:ns}/web"
	query = "?dryRun=All" // the policy might refuse to undo the edit
	w.Eventually("the policy is in force", func() error {
		if err := put(object{"spiffeIDTemplate": id("/new/{k8s:ns}/web")}); err == nil {
			return errors.New("the ID can be changed")
		}
		return nil
	})
	query = ""

	in := func(values ...string) object {
		return object{"matchExpressions": []object{{"key": "app", "operator": "In",
			"values": values}}}
	}
	whatever := object{"matchExpressions": []object{{"key": "app", "operator": "Exists"}}}
	for _, c := range []struct {
		what string
		edit object
		says string // empty: no pod loses its ID
	}{
		{"another ID", object{"spiffeIDTemplate": id("/new/{k8s:ns}/web")}, "1 pods have " + id(had)},
		{
			"another trust domain", object{"spiffeIDTemplate": "spiffe://elsewhere.org/a/{k8s:ns}"},
			"cannot issue IDs in another trust domain",
		},
		{"another label",
			object{"podSelector": object{"matchLabels": object{"app": "api"}}}, "may exclude pods"},
		{
			"one label more",
			object{"podSelector": object{"matchLabels": object{"app": "web",
				"tier": "front"}}},
			"may exclude pods",
		},
		{
			"a namespace's label",
			object{"namespaceSelector": object{"matchLabels": object{"team": "red"}}},
			"may exclude pods",
		},
		{"other values", object{"podSelector": in("api", "db")}, "countersign.io/may-lose='" + id(had) +
			"'"},
		{"another's DNS name", object{"dnsNames": []string{"db.prod.svc"}}, "could belong to another namespace"},
		{"a DNS name", object{"dnsNames": []string{"web.{k8s:ns}.svc", "{k8s:ns}.example.org"}}, ""},
		{"the default ID first", object{"keepDefaultID": "First"}, ""},
		{"no default ID, at once", nil, "keepDefaultID: Last"},
		{"the default ID last", object{"keepDefaultID": "Last"}, ""},
		{"no default ID", nil, ""},
		{"a value more", object{"podSelector": in("web", "api")}, ""},
		{"yet one more", object{"podSelector": in("web", "api", "db")}, ""},
		{"any value", object{"podSelector": whatever}, ""},
		{"a value again", object{"podSelector": in("web")}, "may exclude pods"},
	} {
		err := put(c.edit)
		if (err == nil) != (c.says == "") || err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: %v; want one that says %q", c.what, err, c.says)
		}
	}
	mayLose = id(had)
	if err := put(object{"spiffeIDTemplate": id("/new/{k8s:ns}/web")}); err != nil {
		t.Error(err)
	}
	ids("/new/shop/web")
}

// TestResourcesRefused: an invalid resource is refused by the API server where a schema can say so, else by a condition
// and an event.
func TestResourcesRefused(t *testing.T) {
	t.Parallel()
	w := newResources(t)
	k := w.k
	pods := object{"matchLabels": object{"app": "web"}}
	pinned := object{"matchLabels": object{"kubernetes.io/metadata.name": "shop"}}
	good := id("/apps/{k8s:ns}/web")
	for what, c := range map[string]struct {
		plural string
		spec   object
		says   string
	}{
		"no selector": {"workloadidentities", object{"spiffeIDTemplate": good}, "match every pod"},
		"empty selectors": {
			"workloadidentities",
			object{
				"spiffeIDTemplate": good, "podSelector": object{},
				"namespaceSelector": object{"matchLabels": object{}},
			}, "match every pod",
		},
		"NotIn": {
			"workloadidentities",
			object{
				"spiffeIDTemplate": good,
				"podSelector": object{
					"matchExpressions": []object{{"key": "a", "operator": "NotIn",
						"values": []string{"b"}}},
				},
			}, "by leaving out a label",
		},
		"DoesNotExist": {
			"workloadidentities",
			object{
				"spiffeIDTemplate": good,
				"podSelector": object{"matchExpressions": []object{{"key": "a",
					"operator": "DoesNotExist"}}},
			}, "by leaving out a label",
		},
		"In without values": {
			"workloadidentities",
			object{
				"spiffeIDTemplate": good,
				"podSelector": object{"matchExpressions": []object{{"key": "a",
					"operator": "In"}}},
			}, "values is required with the operator In",
		},
		"a literal for all": {
			"workloadidentities", object{"spiffeIDTemplate": id("/web"), "podSelector": pods},
			"select exactly one namespace",
		},
		"account only": {
			"workloadidentities", object{"spiffeIDTemplate": id("/apps/{k8s:sa}"), "podSelector": pods},
			"select exactly one namespace",
		},
		"another account's": {
			"workloadidentities", object{"spiffeIDTemplate": id("/ns/{k8s:ns}/sa/admin"),
				"podSelector": pods},
			"another service account",
		},
		"reserved": {
			"workloadidentities", object{"spiffeIDTemplate": id("/countersign/member/{k8s:ns}"),
				"podSelector": pods},
			"reserved for Countersign",
		},
		"reserved by a name": {
			"workloadidentities", object{"spiffeIDTemplate": id("/{k8s:ns}/x"), "podSelector": pods},
			"first path segment",
		},
		"unknown placeholder": {
			"workloadidentities", object{"spiffeIDTemplate": id("/a/{k8s:ns}/{pod}"), "podSelector": pods},
			"The valid placeholders are",
		},
		"placeholders run together": {
			"workloadidentities", object{"spiffeIDTemplate": id("/a/{k8s:ns}-{k8s:sa}"),
				"podSelector": pods},
			"'_' between them",
		},
		"TTL too long": {
			"workloadidentities", object{"spiffeIDTemplate": good, "podSelector": pods, "x509TTL": "25h"},
			"5s to 24h",
		},
		"TTL nonsense": {
			"workloadidentities", object{"spiffeIDTemplate": good, "podSelector": pods, "jwtTTL": "soon"},
			"5s to 24h",
		},
		"DNS name": {
			"workloadidentities",
			object{"spiffeIDTemplate": good, "podSelector": pods, "dnsNames": []string{"Web.example.org"}},
			"lower-case",
		},
		"power": {
			"workloadidentities", object{"spiffeIDTemplate": good, "podSelector": pods,
				"adminRole": "security"},
			"unknown field",
		},
		"two JWKS": {
			"kubeclusters", object{"issuer": "https://x", "audience": "a", "jwks": "{}",
				"jwksURL": "https://x/keys"},
			"not both",
		},
		"no JWKS": {"kubeclusters", object{"issuer": "https://x", "audience": "a"}, "no way to verify"},
		"relative kubeconfig": {
			"kubeclusters",
			object{"issuer": "https://x", "audience": "a", "tokenReview": true, "kubeconfig": "in-cluster"},
			"kubeconfig",
		},
		"default without account": {
			"kubeclusters", object{"issuer": "https://x", "audience": "a", "jwks": "{}",
				"defaultID": "/x/{k8s:ns}"},
			"{k8s:sa}",
		},
		"spiffe without bundle": {
			"federatedtrustdomains",
			object{
				"trustDomain": "p.org", "bundleEndpointURL": "https://p.org/b", "profile": "https_spiffe",
				"endpointSPIFFEID": "spiffe://p.org/e",
			}, "initialBundle",
		},
		"endpoint of another": {
			"federatedtrustdomains",
			object{
				"trustDomain": "p.org", "bundleEndpointURL": "https://p.org/b", "profile": "https_spiffe",
				"endpointSPIFFEID": "spiffe://q.org/e", "initialBundle": "{}",
			}, "must be in the trust domain",
		},
		"http": {
			"federatedtrustdomains",
			object{"trustDomain": "p.org", "bundleEndpointURL": "http://p.org/b", "profile": "https_web"},
			"bundleEndpointURL",
		},
	} {
		err := k.Do(http.MethodPost, resourcesAPI+c.plural+"?fieldValidation=Strict", object{
			"apiVersion": "countersign.io/v1alpha1", "metadata": object{"name": "bad"}, "spec": c.spec,
			"kind": map[string]string{
				"workloadidentities": "WorkloadIdentity", "federatedtrustdomains": "FederatedTrustDomain",
				"kubeclusters": "KubeCluster",
			}[c.plural],
		}, nil)
		if err == nil {
			t.Errorf("%s: accepted", what)
			_ = k.Do(http.MethodDelete, resourcesAPI+c.plural+"/bad", nil, nil)
		} else if !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: it does not say %q: %v", what, c.says, err)
		}
	}

	apply := func(name string, spec object) {
		t.Helper()
		if err := putResource(k, "workloadidentities", name, spec); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
	}
	// Faults that only the controller can detect.
	apply("elsewhere", object{"spiffeIDTemplate": "spiffe://elsewhere.org/a/{k8s:ns}", "podSelector": pods})
	becomes(w.World, k, "workloadidentities", "elsewhere", "False", "Refused", "not in trust domain")
	apply("foreign-dns", object{"spiffeIDTemplate": good, "podSelector": pods,
		"dnsNames": []string{"db.prod.svc"}})
	becomes(w.World, k, "workloadidentities", "foreign-dns", "False", "Refused", "another namespace")
	apply("pinned-other", object{"spiffeIDTemplate": id("/ns/dev/sa/{k8s:sa}"),
		"namespaceSelector": pinned})
	becomes(w.World, k, "workloadidentities", "pinned-other", "False", "Refused", "another service account's")
	apply("pinned", object{"spiffeIDTemplate": id("/one"), "namespaceSelector": pinned})
	becomes(w.World, k, "workloadidentities", "pinned", "True", "Ready")
	apply("pinned-again", object{
		"spiffeIDTemplate":  id("/one"),
		"namespaceSelector": object{"matchLabels": object{"kubernetes.io/metadata.name": "default"}},
	})
	// It wins as the older one or, within the same second, by its name.
	becomes(w.World, k, "workloadidentities", "pinned-again", "False", "Conflict", "WorkloadIdentity pinned, which")
	w.MustAdmin("entry", "create", "-s", "k8s:cluster:kube", "-s", "k8s:ns:ops", "--id", id("/hand/made"))
	apply("hand", object{"spiffeIDTemplate": id("/hand/{k8s:ns}"), "podSelector": pods})
	becomes(w.World, k, "workloadidentities", "hand", "False", "Conflict", "created by an admin")
	w.MustAdmin("entry", "create", "-s", "k8s:cluster:main", "-s", "k8s:ns:ops", "-s", "k8s:sa:boss", "--id",
		id("/boss"), "--admin-role", "operator")
	apply("boss", object{"spiffeIDTemplate": id("/boss"), "namespaceSelector": pinned})
	becomes(w.World, k, "workloadidentities", "boss", "False", "Conflict", id("/boss"))
	// Once the older resource is deleted, the other gets the ID.
	if err := k.Do(http.MethodDelete, resourcesAPI+"workloadidentities/pinned", nil, nil); err != nil {
		t.Fatal(err)
	}
	becomes(w.World, k, "workloadidentities", "pinned-again", "True", "Ready")
	w.Eventually("an event says what was refused", func() error {
		var all struct{ Items []object }
		if err := k.Do(http.MethodGet, "/apis/events.k8s.io/v1/events", nil, &all); err != nil {
			return err
		}
		for _, e := range all.Items {
			if e.At("regarding", "name") == "foreign-dns" && e.At("reason") == "Refused" {
				return nil
			}
		}
		return fmt.Errorf("none of %d", len(all.Items))
	})

	// A kube cluster that was registered by hand is not taken over, and another cluster's IDs cannot be claimed.
	jwks, err := os.ReadFile(k.Jwks())
	if err != nil {
		t.Fatal(err)
	}
	spec := object{
		"issuer": "https://east", "audience": "countersign", "jwks": string(jwks),
		"defaultID": "/east/{k8s:ns}/{k8s:sa}",
	}
	for name, edit := range map[string]func(object){
		"kube": func(object) {}, "east": func(object) {},
		"thief": func(s object) { s["defaultID"] = "/ns/{k8s:ns}/sa/{k8s:sa}" },
	} {
		s := object{}
		for key, v := range spec {
			s[key] = v
		}
		edit(s)
		if err := putResource(k, "kubeclusters", name, s); err != nil {
			t.Fatal(err)
		}
	}
	becomes(w.World, k, "kubeclusters", "kube", "False", "Conflict", "was registered by an admin")
	becomes(w.World, k, "kubeclusters", "thief", "False", "Conflict", "overlaps the default ID")
	becomes(w.World, k, "kubeclusters", "east", "True", "Ready")
	if out := w.MustAdmin("kube", "list"); !strings.Contains(out, "east") || strings.Contains(out, "thief") {
		t.Errorf("kube list:\n%s", out)
	}
	for _, name := range []string{"kube", "east"} {
		if err := k.Do(http.MethodDelete, resourcesAPI+"kubeclusters/"+name, nil, nil); err != nil {
			t.Fatal(err)
		}
	}
	w.Eventually("what the resource registered is gone, and nothing else", func() error {
		out := w.MustAdmin("kube", "list")
		if strings.Contains(out, "east") || !strings.Contains(out, "kube") {
			return errors.New(out)
		}
		return nil
	})
	if err := putResource(k, "federatedtrustdomains", "partner", object{
		"trustDomain": "partner.org", "bundleEndpointURL": "https://127.0.0.1:1/bundle", "profile": "https_web",
	}); err != nil {
		t.Fatal(err)
	}
	w.Eventually("the federation is there", func() error {
		if out := w.MustAdmin("federation", "list"); !strings.Contains(out, "partner.org") {
			return errors.New(out)
		}
		return nil
	})
	becomes(w.World, k, "federatedtrustdomains", "partner", "False", "Failed", "could not be refreshed")
	if err := k.Do(http.MethodDelete, resourcesAPI+"federatedtrustdomains/partner", nil, nil); err != nil {
		t.Fatal(err)
	}
	w.Eventually("the federation is gone", func() error {
		if out := w.MustAdmin("federation", "list"); strings.Contains(out, "partner.org") {
			return errors.New(out)
		}
		return nil
	})
}

// TestBundlePublished: the current bundle is published in every configured place, and other writers' changes are
// reverted.
func TestBundlePublished(t *testing.T) {
	t.Parallel()
	w := newResources(t)
	k := w.k
	read := func(ns string) (object, error) {
		var o object
		err := k.Do(http.MethodGet, "/api/v1/namespaces/"+ns+"/configmaps/countersign-bundle", nil, &o)
		return o, err
	}
	roots := func() string { return w.MustAdmin("bundle", "show", "--format", "pem") }
	const trust = "/apis/certificates.k8s.io/v1beta1/clustertrustbundles/countersign.io:bundle:" + harness.TrustDomain
	current := func(what string) {
		t.Helper()
		w.Eventually(what, func() error {
			pem := roots()
			for _, ns := range []string{"countersign", "shop"} {
				o, err := read(ns)
				if err != nil {
					return err
				}
				if got := o.At("data", "bundle.pem"); strings.TrimSpace(fmt.Sprint(got)) != strings.TrimSpace(pem) ||
					o.At("data", "bundle.json") == nil {
					return fmt.Errorf("namespace %s has %v, want %s", ns, got, pem)
				}
			}
			var b object
			if err := k.Do(http.MethodGet, trust, nil, &b); err != nil {
				return err
			}
			if got := b.At("spec", "trustBundle"); strings.TrimSpace(fmt.Sprint(got)) != strings.TrimSpace(pem) ||
				b.At("spec", "signerName") != "countersign.io/bundle" {
				return fmt.Errorf("the ClusterTrustBundle has %v", b["spec"])
			}
			return nil
		})
	}
	w.Eventually("the members' own namespace has it", func() error { _, err := read("countersign"); return err })
	if _, err := read("shop"); err == nil {
		t.Error("a namespace that was not chosen has it")
	}
	if err := k.Patch("/api/v1/namespaces/shop",
		object{"metadata": object{"labels": object{"countersign.io/bundle": "true"}}}); err != nil {
		t.Fatal(err)
	}
	current("a namespace that was chosen has it")
	if err := k.Patch("/api/v1/namespaces/shop/configmaps/countersign-bundle",
		object{"data": object{"bundle.pem": "mine"}}); err != nil {
		t.Fatal(err)
	}
	current("an edit is put back")
	if err := k.Do(http.MethodDelete, "/api/v1/namespaces/countersign/configmaps/countersign-bundle",
		nil, nil); err != nil {
		t.Fatal(err)
	}
	current("a deletion is made good")
	if err := k.Do(http.MethodDelete, trust, nil, nil); err != nil {
		t.Fatal(err)
	}
	current("a deletion of the ClusterTrustBundle is made good")
	before := roots()
	w.MustAdmin("bundle", "prepare")
	if roots() == before {
		t.Fatal("the bundle did not change")
	}
	current("a new root is published")
	activationWaits := func(kind, reason string) {
		t.Helper()
		w.Eventually("the activation waits because of this: "+reason, func() error {
			for _, m := range w.Members { // only the leader publishes, but each member must give its reason
				out, err := exec.CommandContext(w.Ctx, filepath.Join(w.Bin, "countersign"), "bundle", "activate",
					"--kind", kind, "--socket", m.Socket).CombinedOutput()
				if err == nil || !strings.Contains(strings.Join(strings.Fields(string(out)), " "), reason) {
					return fmt.Errorf("at %s: %w\n%s", m.Socket, err, out)
				}
			}
			return nil
		})
	}
	activationWaits("x509", "kubelets need time")
	if err := k.Patch("/api/v1/namespaces/shop",
		object{"metadata": object{"labels": object{"countersign.io/bundle": nil}}}); err != nil {
		t.Fatal(err)
	}
	w.Eventually("a namespace that is chosen no longer loses it", func() error {
		if _, err := read("shop"); err == nil {
			return errors.New("it is there")
		}
		return nil
	})

	// check reports a permission that the members have lost, before it is needed.
	says := func(words ...string) {
		t.Helper()
		w.Eventually("check says so", func() error {
			// The exit code only reflects the findings.
			out, _ := exec.CommandContext(w.Ctx, filepath.Join(w.Bin, "countersign"), "check",
				"--socket", w.Members[0].Socket).CombinedOutput()
			for _, word := range words {
				if !strings.Contains(strings.Join(strings.Fields(string(out)), " "), word) {
					return fmt.Errorf("%q is not in\n%s", word, out)
				}
			}
			return nil
		})
	}
	k.Must(http.MethodDelete, "/apis/rbac.authorization.k8s.io/v1/clusterroles/members", nil, nil)
	if err := k.Patch("/api/v1/namespaces/shop",
		object{"metadata": object{"labels": object{"countersign.io/bundle": "true"}}}); err != nil {
		t.Fatal(err)
	}
	says("kube-home", "Publishing the bundle as ConfigMap shop/countersign-bundle failed")
	w.MustAdmin("bundle", "prepare", "--kind", "jwt")
	activationWaits("jwt", "the ConfigMap in namespace countersign may not have the new key")
	if id, err := w.ask(k.Token(k.Pod("shop", "web", "web", "node-1"), "countersign")); err == nil {
		t.Errorf("the pod is %s, by an API server that may not be asked", id)
	}
	says("kube-clusters", "Kubernetes cluster kube", "pods get no new SVIDs", "system:auth-delegator")
}
