//go:build integration

package kube

import (
	"fmt"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestLostWebhookOpensNoStrictNamespace loses the webhook in both usual ways: somebody deletes its configuration, and
// an upgrade leaves it out.
func TestLostWebhookOpensNoStrictNamespace(t *testing.T) {
	t.Parallel()
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	for name, mode := range map[string]string{
		"bank": "strict", "mistyped": "stirct", "moving": "permissive", "countersign": "strict", "outside": "",
	} {
		m.OK(fmt.Sprintf("kubectl create namespace %s && kubectl create serviceaccount app -n %[1]s", name))
		if mode != "" {
			m.OK(fmt.Sprintf("kubectl label namespace %s countersign.io/mesh=%s", name, mode))
		}
	}
	create := func(namespace, annotations, spec string) string {
		return fmt.Sprintf("echo '{apiVersion: v1, kind: Pod, metadata: {name: api, annotations: {%s}}, spec: {"+
			"serviceAccountName: app, containers: [{name: main, image: app}], %s}}' | sed '1i---' | "+
			"kubectl create -n %s --dry-run=server -f -", annotations, spec, namespace)
	}
	const refusal = "would accept plaintext in the strict namespace"
	awaitAdmission := func(namespace string) { // the API server learns of a change a moment after it was made
		t.Helper()
		m.OK("for i in $(seq 150); do " + create(namespace, "", "") + " && exit; sleep 0.2; done; false")
	}

	const upgrade = "helm upgrade --install countersign deploy/chart -n countersign --set trustDomain=example.org" +
		useSealSecret
	m.OK(upgrade + " --set mesh.enabled=true")
	m.OK("kubectl delete mutatingwebhookconfiguration countersign-mesh")
	m.Refuses(create("bank", "", ""), refusal)

	m.OK(upgrade + " --set mesh.enabled=false")
	m.Refuses(create("bank", "", ""), "kubectl label namespace bank countersign.io/mesh-")
	m.Refuses(create("mistyped", "", ""), refusal)
	for _, allowed := range []string{
		create("moving", "", ""), create("outside", "", ""), create("countersign", "", ""),
		create("bank", `countersign.io/inject: "false"`, ""),
		create("bank", "", "hostNetwork: true"),
		create("bank", "", "os: {name: windows}"),
		create("bank", "", "nodeSelector: {kubernetes.io/os: windows}"),
		create("bank", "", "initContainers: [{name: countersign-proxy, image: proxy}]"),
	} {
		m.OK(allowed)
	}

	m.OK("kubectl label namespace bank countersign.io/mesh-")
	awaitAdmission("bank")
	m.OK("helm uninstall countersign -n countersign")
	awaitAdmission("mistyped")
}
