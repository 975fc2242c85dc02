//go:build integration

package kube

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

const (
	installGuide    = "install/kubernetes.md"
	clusterGuide    = "operate/cluster.md"
	upgradeGuide    = "operate/upgrade.md"
	backupGuide     = "operate/backup-kubernetes.md"
	podsGuide       = "identities/pods.md"
	intentionsGuide = "access/intentions.md"
	secretsGuide    = "secrets/kubernetes.md"
)

// useSealSecret is how the guides' commands choose the members' seal key.
const useSealSecret = " --set seal.keySecret=countersign-seal"

// manualPage returns a page of docs/.
func manualPage(t *testing.T, page string) string {
	t.Helper()
	return harness.ManualPage(t, page)
}

// documented returns the only code line with this prefix in a page of docs/, so that a test runs exactly the documented
// command.
func documented(t *testing.T, page, begins string) string {
	t.Helper()
	var found []string
	for _, l := range strings.Split(manualPage(t, page), "\n") {
		if code, ok := strings.CutPrefix(l, "    "); ok && strings.HasPrefix(code, begins) {
			found = append(found, code)
		}
	}
	if len(found) != 1 {
		t.Fatalf("docs/%s has %d lines of code that begin with %q", page, len(found), begins)
	}
	return found[0]
}
