//go:build integration

package kube

import (
	"path/filepath"
	"regexp"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestInjectAndTheGuaranteedClass lets the API server judge a pod with the proxy, before and after the warning's advice
// is followed.
func TestInjectAndTheGuaranteedClass(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	k.Account("shop", "default")
	m := k.Terminal()
	inject := func(annotations string) (class, warnings string) {
		harness.WriteFile(t, filepath.Join(m.Dir, "pod.yaml"), []byte("apiVersion: v1\nkind: Pod\n"+
			"metadata: {name: db, namespace: shop, annotations: {"+annotations+"}}\n"+
			"spec: {containers: [{name: main, image: db, resources: {limits: {cpu: 2, memory: 1Gi}}}]}\n"))
		class, warnings, err := m.Run("countersign inject -f pod.yaml | " +
			"kubectl create --validate=false --dry-run=server -o jsonpath='{.status.qosClass}' -f -")
		if err != nil {
			t.Fatalf("cannot create the pod: %v: %s", err, warnings)
		}
		return class, warnings
	}

	class, warnings := inject("")
	advice := regexp.MustCompile(`countersign.io/proxy-resources: ".*?"`).FindString(warnings)
	if class != "Burstable" || advice == "" {
		t.Fatalf("got the class %s and the warnings %q, want Burstable and an annotation", class, warnings)
	}
	if class, warnings = inject(advice); class != "Guaranteed" || warnings != "" {
		t.Errorf("with %s, got the class %s and the warnings %q, want Guaranteed and none", advice, class, warnings)
	}
}
