//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	rbacv1 "k8s.io/api/rbac/v1"

	"countersign.io/countersign/integration/internal/harness"
)

// TestJoinPinsEntries joins a further cluster beside an entry that names none.
func TestJoinPinsEntries(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	k, w := harness.NewKubeAPI(t, "--allow-privileged=true"), harness.NewWorld(t, 1, "")
	m := terminalOf(k, w)
	entry := w.CreateEntry("-s", "k8s:ns:shop", "--id", id("/web"))
	const join = "countersign kube join west --kube-context test --server ca.example.org:8443 --wait 0"

	m.Refuses(join, "--pin-entries-to test")
	if made := m.OK("kubectl get clusterroles -o name -l countersign.io/joined-as"); made != "" {
		t.Errorf("the refused join has made:\n%s", made)
	}

	for range 2 {
		m.OK(join + " --pin-entries-to test")
		if got := w.MustAdmin("entry", "show", entry); !strings.Contains(got, "k8s:cluster:test") {
			t.Errorf("the entry is not limited to the first cluster:\n%s", got)
		}
	}
}

// TestResourceAcceptsByAnnotation gives a new ID to a pod whose default ID is denied.
func TestResourceAcceptsByAnnotation(t *testing.T) {
	t.Parallel()
	w := newResources(t)
	token := w.k.Token(w.k.Pod("shop", "web", "web", "node-1"), "countersign")
	w.MustAdmin("intention", "create", "--from", id("/ns/shop/sa/web"), "--to", id("/db"), "--deny")

	if err := putResource(w.k, "workloadidentities", "web", object{
		"namespaceSelector": object{"matchLabels": object{"kubernetes.io/metadata.name": "shop"}},
		"spiffeIDTemplate":  id("/apps/{k8s:ns}/web"),
	}); err != nil {
		t.Fatal(err)
	}
	becomes(w.World, w.k, "workloadidentities", "web", "False", "Refused", "countersign.io/accept: default-id-lost")
	w.is(token, "/ns/shop/sa/web")

	accept := object{"metadata": object{"annotations": object{"countersign.io/accept": "default-id-lost"}}}
	if err := w.k.Patch(resourcesAPI+"workloadidentities/web", accept); err != nil {
		t.Fatal(err)
	}
	becomes(w.World, w.k, "workloadidentities", "web", "True", "Ready")
	w.is(token, "/apps/shop/web")
}

// TestEditedSPIRETemplateKeepsDenies edits a template that has an entry for each pod, and then replaces the pod.
func TestEditedSPIRETemplateKeepsDenies(t *testing.T) {
	t.Parallel()
	const resources, byLabel = "/apis/spire.spiffe.io/v1alpha1/clusterspiffeids", `/{{ index .PodMeta.Labels "app" }}`
	k := harness.NewKubeAPI(t)
	k.Apply("the definition", []byte(spireDefinition("ClusterSPIFFEID", "clusterspiffeids")))
	k.Terminal().OK("until kubectl get clusterspiffeids; do sleep 1; done")
	k.Namespace("countersign")
	config := k.Kubeconfig("members", append(chartRules(t),
		rbacv1.PolicyRule{
			APIGroups: []string{"spire.spiffe.io", "discovery.k8s.io"}, Verbs: []string{"list", "watch"},
			Resources: []string{
				"clusterspiffeids", "clusterstaticentries", "clusterfederatedtrustdomains", "endpointslices",
			},
		},
		rbacv1.PolicyRule{
			APIGroups: []string{"events.k8s.io"}, Resources: []string{"events"}, Verbs: []string{"create", "patch"},
		})...)
	w := harness.NewWorld(t, 1, fmt.Sprintf(
		"kubernetes: {cluster: kube, kubeconfig: %s, namespace: countersign, spire: {enabled: true}}\n", config))
	w.MustAdmin("kube", "add", "kube", "--replace", "--issuer", harness.KubeIssuer, "--no-default-id", "--token-review",
		"--kubeconfig", config)
	world := &resourcesWorld{w, k, asker(w)}

	start := func(name string) (harness.KubePod, string) {
		pod := k.Pod("shop", name, "web", "node-1")
		k.Label(pod, map[string]any{"app": "web"})
		return pod, k.Token(pod, "countersign")
	}
	first, token := start("first")
	k.Must(http.MethodPost, resources, object{
		"apiVersion": "spire.spiffe.io/v1alpha1", "kind": "ClusterSPIFFEID", "metadata": object{"name": "apps"},
		"spec": object{"spiffeIDTemplate": id("/old" + byLabel)},
	}, nil)
	world.is(token, "/old/web")
	w.MustAdmin("intention", "create", "--from", id("/old/web"), "--to", id("/db"), "--deny")

	if err := k.Patch(resources+"/apps", object{"spec": object{"spiffeIDTemplate": id("/new" + byLabel)}}); err != nil {
		t.Fatal(err)
	}
	w.Eventually("an event reports the refusal", func() error {
		if events := k.Terminal().OK("kubectl get events -A"); !strings.Contains(events, "accept: id-changed") {
			return fmt.Errorf("the events are:\n%s", events)
		}
		return nil
	})
	if entries := w.MustAdmin("entry", "list"); strings.Contains(entries, "/new/") ||
		!strings.Contains(entries, "withdrawn") {
		t.Errorf("want only the withdrawn entry, but there are:\n%s", entries)
	}

	k.Delete(first)
	w.MustAdmin("intention", "create", "--from", id("/new/web"), "--to", id("/db"), "--deny")
	_, token = start("second")
	world.is(token, "/new/web")
}

// TestSwitchBetweenResources takes the manual's steps from one WorkloadIdentity to another.
func TestSwitchBetweenResources(t *testing.T) {
	t.Parallel()
	w := newResources(t)
	start := func(name string, labels map[string]any) (token string) {
		pod := w.k.Pod("shop", name, "web", "node-1")
		w.k.Label(pod, labels)
		return w.k.Token(pod, "countersign")
	}
	put := func(name string, labels object) {
		if err := putResource(w.k, "workloadidentities", name, object{
			"namespaceSelector": object{"matchLabels": object{"kubernetes.io/metadata.name": "shop"}},
			"podSelector":       object{"matchLabels": labels},
			"spiffeIDTemplate":  id("/apps/{k8s:ns}/" + name),
		}); err != nil {
			t.Fatal(err)
		}
		becomes(w.World, w.k, "workloadidentities", name, "True", "Ready")
	}

	ask := askerOfAll(w.World)
	has := func(token string, want ...string) {
		t.Helper()
		w.Eventually(fmt.Sprintf("the pod has %q", want), func() error {
			got, err := ask(token)
			if err == nil && !slices.Equal(got, want) {
				err = fmt.Errorf("it has %q", got)
			}
			return err
		})
	}
	oldID, newID := id("/apps/shop/old"), id("/apps/shop/new")

	running := start("running", map[string]any{"app": "web", "old-id": "true"})
	put("old", object{"app": "web"})
	w.MustAdmin("intention", "create", "--from", oldID, "--to", id("/db"), "--deny")
	put("new", object{"app": "web"})
	has(running, oldID, newID)

	put("old", object{"app": "web", "old-id": "true"})
	has(start("replacement", map[string]any{"app": "web"}), newID)
	has(running, oldID, newID)
}
