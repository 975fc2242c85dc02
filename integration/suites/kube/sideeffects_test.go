//go:build integration

package kube

import (
	"fmt"
	"slices"
	"strings"
	"testing"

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
