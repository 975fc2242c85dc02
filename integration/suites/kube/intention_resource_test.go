//go:build integration

package kube

import (
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	rbacv1 "k8s.io/api/rbac/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/integration/internal/harness"
)

const shopIntentions = "namespaces/shop/intentions"

// intend creates an Intention in namespace shop, by which web may call db. changes replace fields of its spec.
func intend(k *harness.KubeAPI, name, changes string) error {
	spec := object{"from": object{"serviceAccount": "web"},
		"to": object{"serviceAccount": "db"}, "action": "allow"}
	if err := yaml.Unmarshal([]byte("{"+changes+"}"), &spec); err != nil {
		k.T.Fatal(err)
	}
	return k.Do(http.MethodPost, resourcesAPI+shopIntentions, object{
		"apiVersion": "countersign.io/v1alpha1", "kind": "Intention", "metadata": object{"name": name},
		"spec": spec,
	}, nil)
}

// TestIntentionResource: a member follows Intentions on a real API server. It begins as an upgrade leaves it, with
// neither the definition nor the rights.
func TestIntentionResource(t *testing.T) {
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	k := harness.NewKubeAPI(t)
	for _, plural := range []string{"workloadidentities", "federatedtrustdomains", "kubeclusters"} {
		crd(k, plural)
	}
	k.Namespace("countersign")
	var before []rbacv1.PolicyRule
	for _, r := range chartRules(t) {
		isNew := func(name string) bool { return strings.HasPrefix(name, "intentions") }
		r.Resources, r.ResourceNames = slices.DeleteFunc(r.Resources, isNew), slices.DeleteFunc(r.ResourceNames, isNew)
		before = append(before, r)
	}
	config := k.Kubeconfig("members", before...)
	w := harness.NewWorld(t, 1,
		harness.ShortTTL+fmt.Sprintf("kubernetes: {cluster: kube, kubeconfig: %s, namespace: countersign, "+
			"default_id: '/home/{k8s:ns}/{k8s:sa}', resources: true}\n", config))
	prints := func(words string, want bool, args ...string) {
		t.Helper()
		w.Eventually(fmt.Sprintf("%s prints %q: %v", args, words, want), func() error {
			raw, err := exec.CommandContext(w.Ctx, filepath.Join(w.Bin, "countersign"),
				append(args, "--socket", w.Members[0].Socket)...).CombinedOutput()
			out := string(raw)
			if strings.Contains(out, words) != want || err != nil && !want {
				return errors.Join(errors.New(out), err)
			}
			return nil
		})
	}
	listed := func(words string, want bool) {
		t.Helper()
		prints(words, want, "intention", "list", "-o", "json")
	}
	must(putResource(k, "workloadidentities", "web", web("first")))
	becomes(w, k, "workloadidentities", "web", "True", "Ready")
	crd(k, "intentions")
	prints("lacks these RBAC permissions: get intentions.countersign.io", true, "check", "-o", "json")
	must(k.Patch("/apis/rbac.authorization.k8s.io/v1/clusterroles/members", object{"rules": chartRules(t)}))

	for _, c := range [][2]string{
		{"to: {}", "exactly one way"}, {"to: {serviceAcount: db}", "exactly one way"},
		{"from: {}", "exactly one way"},
		{"to: {namespace: shop, spiffeID: 'spiffe://a/b'}", "exactly one way"},
		{"to: {namespace: shop, serviceAccount: ''}", "spec.to.serviceAccount"},
		{"from: {namespace: a, trustDomain: b}", "exactly one way"},
		{"from: {cluster: a, trustDomain: b}", "cluster requires"},
		{"from: {spiffeID: 'spiffe://a/shop*'}", "ends in /*"}, {"action: permit", "spec.action"},
		{"ports: []", "spec.ports"}, {"ports: [65536]", "spec.ports"}, {"http: [{}]", "spec.http"},
		{"http: [{path: '/a*'}]", "ends in /*"}, {"expiresAt: tomorrow", "spec.expiresAt"},
	} {
		if err := intend(k, "bad", c[0]); err == nil || !strings.Contains(err.Error(), c[1]) {
			t.Errorf("%s: %v, want %q", c[0], err, c[1])
		}
	}

	must(intend(k, "db", "ports: [5432], expiresAt: '2099-01-01t00:00:00.5+01:00'"))
	must(intend(k, "web", "to: {spiffeID: '"+id("/apps/shop/web")+"'}, http: [{method: GET, path: '/*'}]"))
	must(intend(k, "stop", "action: deny, from: {namespace: bank}, to: {namespace: shop}"))
	must(intend(k, "foreign", "to: {namespace: shop2}"))
	becomes(w, k, shopIntentions, "web", "True", "Ready", "GET /*")
	becomes(w, k, shopIntentions, "foreign", "False", "Refused", "does not belong to namespace shop")
	listed("shop2", false)
	o := becomes(w, k, shopIntentions, "db", "True", "Ready", "allows calls", id("/home/shop/db"))

	// An operator deletes a rule, and beats it.
	w.MustAdmin("intention", "delete", o.At("status", "rule").(string))
	listed("intention/kube/shop/db", true)
	w.MustAdmin("intention", "create", "--from", id("/home/*"), "--to", id("/home/shop/db"), "--deny", "--note",
		"by hand")
	becomes(w, k, shopIntentions, "db", "True", "Ready", "allows nothing")

	for _, name := range []string{"web", "stop"} {
		must(k.Patch(resourcesAPI+shopIntentions+"/"+name,
			object{"spec": object{"http": []object{{"path": "/a//b"}}}}))
	}
	becomes(w, k, shopIntentions, "web", "False", "Refused", "no effect")
	becomes(w, k, shopIntentions, "stop", "False", "Refused", "last applied version remains: denies")
	listed("intention/kube/shop/web", false)
	listed("intention/kube/shop/stop", true)

	// The member starts without any resource, as after a restore into a new kube cluster. Only the allows go.
	w.Members[0].Kill()
	for _, path := range []string{
		shopIntentions + "/db", shopIntentions + "/web", shopIntentions + "/stop", shopIntentions + "/foreign",
		"workloadidentities/web",
	} {
		must(k.Patch(resourcesAPI+path, object{"metadata": object{"finalizers": nil}}))
		k.Must(http.MethodDelete, resourcesAPI+path, nil, nil)
	}
	must(w.RestartMember(w.Ctx, w.Members[0]))
	listed("intention/kube/shop/db", false)
	must(intend(k, "later", "to: {serviceAccount: api}"))
	becomes(w, k, shopIntentions, "later", "True", "Ready")
	listed("intention/kube/shop/stop", true)
	listed("by hand", true)
	prints("/apps/", true, "entry", "list", "-o", "json")
	prints("admin.create_intention", true, "audit", "query", "-o", "json")
	prints("admin.intention_status", false, "audit", "query", "-o", "json")
}
