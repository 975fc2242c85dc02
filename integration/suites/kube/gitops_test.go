//go:build integration

package kube

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestHandOverToGitOps renders an installed release without its cluster, as Argo CD does. That changes the settings
// that the chart looks up, unless they are pinned as the manual says.
func TestHandOverToGitOps(t *testing.T) {
	harness.Slow(t)
	const page = "install/kubernetes-options.md"
	t.Parallel()
	harness.TypesManual(t)
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	m.OK(documented(t, installGuide, "helm install countersign deploy/") + " --set mesh.enabled=true")
	m.OK("kubectl create namespace bank && kubectl label namespace bank countersign.io/mesh=strict")

	m.OK(documented(t, page, "helm get values"))
	chosen := m.OK(documented(t, page, "kubectl get configmap"))
	pin := func(values string) { harness.WriteFile(t, filepath.Join(m.Dir, "pinned.yaml"), []byte(values)) }
	compare := documented(t, page, "helm template")

	pin("")
	changes, _, _ := m.Run(compare + " | grep ^-")
	for _, setting := range []string{"sds_without_header: true", "compress: true"} {
		if !strings.Contains(chosen, setting) || !strings.Contains(changes, setting) {
			t.Errorf("want %q installed, and lost without a pin. The release has:\n%s\nThe rendering removes:\n%s",
				setting, chosen, changes)
		}
	}

	// helm upgrade would reject these values, because a namespace is in the mesh.
	const forgotten = "helm template countersign deploy/chart -n countersign --set trustDomain=example.org" +
		useSealSecret
	if strings.Contains(m.OK(forgotten), "kind: MutatingWebhookConfiguration") {
		t.Error("without mesh.enabled, the rendering has the webhook, although the manual says that it is removed")
	}

	pin(documentedYAML(t, page, "## Hand a release to Argo CD"))
	if out, faults, err := m.Run(compare); err != nil || out != "" {
		t.Errorf("with the pinned values, got %v and these differences, want none:\n%s%s", err, out, faults)
	}
}
