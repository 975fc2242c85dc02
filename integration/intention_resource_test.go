//go:build integration

package integration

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
)

const shopIntentions = "namespaces/shop/intentions"

// intend creates an Intention in namespace shop, by which web may call db. changes replace fields of its spec.
func (k *kubeAPI) intend(name, changes string) error {
	spec := object{"from": object{"serviceAccount": "web"}, "to": object{"serviceAccount": "db"}, "action": "allow"}
	if err := yaml.Unmarshal([]byte("{"+changes+"}"), &spec); err != nil {
		k.t.Fatal(err)
	}
	return k.do(http.MethodPost, resourcesAPI+shopIntentions, object{
		"apiVersion": "countersign.io/v1alpha1", "kind": "Intention", "metadata": object{"name": name}, "spec": spec,
	}, nil)
}

// TestIntentionResource: a member follows Intentions on a real API server. It begins as an upgrade leaves it, with
// neither the definition nor the rights.
func TestIntentionResource(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	k := newKubeAPI(t)
	for _, plural := range []string{"workloadidentities", "federatedtrustdomains", "kubeclusters"} {
		k.crd(plural)
	}
	k.namespace("countersign")
	var before []rbacv1.PolicyRule
	for _, r := range chartRules(t) {
		isNew := func(name string) bool { return strings.HasPrefix(name, "intentions") }
		r.Resources, r.ResourceNames = slices.DeleteFunc(r.Resources, isNew), slices.DeleteFunc(r.ResourceNames, isNew)
		before = append(before, r)
	}
	config := k.kubeconfig("members", before...)
	w := newWorld(t, 1, shortTTL+fmt.Sprintf("kubernetes: {cluster: kube, kubeconfig: %s, namespace: countersign, "+
		"default_id: '/home/{k8s:ns}/{k8s:sa}', resources: true}\n", config))
	prints := func(words string, want bool, args ...string) {
		t.Helper()
		w.eventually(fmt.Sprintf("%s prints %q: %v", args, words, want), func() error {
			raw, err := exec.CommandContext(w.ctx, filepath.Join(w.Bin, "countersign"),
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
	must(k.resource("workloadidentities", "web", web("first")))
	w.becomes(k, "workloadidentities", "web", "True", "Ready")
	k.crd("intentions")
	prints("may not: get intentions.countersign.io", true, "check", "-o", "json")
	must(k.patch("/apis/rbac.authorization.k8s.io/v1/clusterroles/members", object{"rules": chartRules(t)}))

	for _, c := range [][2]string{
		{"to: {}", "in one way"}, {"to: {serviceAcount: db}", "in one way"}, {"from: {}", "in one way"},
		{"to: {namespace: shop, spiffeID: 'spiffe://a/b'}", "in one way"},
		{"to: {namespace: shop, serviceAccount: ''}", "spec.to.serviceAccount"},
		{"from: {namespace: a, trustDomain: b}", "in one way"}, {"from: {cluster: a, trustDomain: b}", "cluster goes"},
		{"from: {spiffeID: 'spiffe://a/shop*'}", "whole segments"}, {"action: permit", "spec.action"},
		{"ports: []", "spec.ports"}, {"ports: [65536]", "spec.ports"}, {"http: [{}]", "spec.http"},
		{"http: [{path: '/a*'}]", "whole segments"}, {"expiresAt: tomorrow", "spec.expiresAt"},
	} {
		if err := k.intend("bad", c[0]); err == nil || !strings.Contains(err.Error(), c[1]) {
			t.Errorf("%s: %v, want %q", c[0], err, c[1])
		}
	}

	must(k.intend("db", "ports: [5432], expiresAt: '2099-01-01t00:00:00.5+01:00'"))
	must(k.intend("web", "to: {spiffeID: '"+id("/apps/shop/web")+"'}, http: [{method: GET, path: '/*'}]"))
	must(k.intend("stop", "action: deny, from: {namespace: bank}, to: {namespace: shop}"))
	must(k.intend("foreign", "to: {namespace: shop2}"))
	w.becomes(k, shopIntentions, "web", "True", "Ready", "GET /*")
	w.becomes(k, shopIntentions, "foreign", "False", "Refused", "does not belong to namespace shop")
	listed("shop2", false)
	o := w.becomes(k, shopIntentions, "db", "True", "Ready", "allows calls", id("/home/shop/db"))

	// An operator deletes a rule, and beats it.
	w.admin("intention", "delete", o.at("status", "rule").(string))
	listed("intention/kube/shop/db", true)
	w.admin("intention", "create", "--from", id("/home/*"), "--to", id("/home/shop/db"), "--deny", "--note", "by hand")
	w.becomes(k, shopIntentions, "db", "True", "Ready", "allows nothing")

	for _, name := range []string{"web", "stop"} {
		must(k.patch(resourcesAPI+shopIntentions+"/"+name, object{"spec": object{"http": []object{{"path": "/a//b"}}}}))
	}
	w.becomes(k, shopIntentions, "web", "False", "Refused", "no effect")
	w.becomes(k, shopIntentions, "stop", "False", "Refused", "last rule stays: denies")
	listed("intention/kube/shop/web", false)
	listed("intention/kube/shop/stop", true)

	// The member starts without any resource, as after a restore into a new kube cluster. Only the allows go.
	w.Members[0].Kill()
	for _, path := range []string{
		shopIntentions + "/db", shopIntentions + "/web", shopIntentions + "/stop", shopIntentions + "/foreign",
		"workloadidentities/web",
	} {
		must(k.patch(resourcesAPI+path, object{"metadata": object{"finalizers": nil}}))
		k.must(http.MethodDelete, resourcesAPI+path, nil, nil)
	}
	must(w.RestartMember(w.ctx, w.Members[0]))
	listed("intention/kube/shop/db", false)
	must(k.intend("later", "to: {serviceAccount: api}"))
	w.becomes(k, shopIntentions, "later", "True", "Ready")
	listed("intention/kube/shop/stop", true)
	listed("by hand", true)
	prints("/apps/", true, "entry", "list", "-o", "json")
	prints("admin.create_intention", true, "audit", "query", "-o", "json")
	prints("admin.intention_status", false, "audit", "query", "-o", "json")
}
