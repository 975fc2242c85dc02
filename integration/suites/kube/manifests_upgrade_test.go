//go:build integration

package kube

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestUpgradeWithoutHelm applies the guide's manifests over an installation. No pod runs, so it shows only that the API
// server accepts the change, and that the members would get the new image.
func TestUpgradeWithoutHelm(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	harness.TypesManual(t)
	m := harness.NewKubeAPI(t, "--allow-privileged=true").Terminal()
	m.OK(documented(t, installGuide, installLine))

	m.OK("echo 'image: {registry: registry.example, tag: next}' > bin/image/values.yaml")
	for _, l := range harness.DutyLines(t) {
		m.OK(l.Text)
	}

	got := m.OK("kubectl get statefulset -n countersign countersign -o jsonpath='{.spec.template.spec.containers}'")
	if !strings.Contains(got, `countersign:next"`) {
		t.Errorf("the members' containers lack the new image: %s", got)
	}
}
