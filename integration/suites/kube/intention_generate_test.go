//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"testing"

	"sigs.k8s.io/yaml"

	"countersign.io/countersign/integration/internal/harness"
)

// TestGeneratedIntentionResources gives a real API server the resources for the traffic of real proxies.
func TestGeneratedIntentionResources(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	k := harness.NewKubeAPI(t)
	crd(k, "intentions")
	k.Namespace("generated")
	w := harness.NewAccessWorld(t, 1, "")
	web, db := w.Link("web", "db", w.EchoProgram())
	w.Rule("*", "db", "--allow")
	w.Must(w.Hold(web).Close())
	db.Stop() // its last report is recorded at once

	var list struct{ Items []object }
	w.Eventually("a resource is generated", func() error {
		out := w.MustAdmin("intention", "generate", "--to", w.IDOf("db"), "--kubernetes-namespace", "generated")
		w.Must(yaml.Unmarshal([]byte(out), &list))
		if len(list.Items) != 1 {
			return fmt.Errorf("got this file, want one resource:\n%s", out)
		}
		return nil
	})
	var stored object
	w.Eventually("the API server accepts it", func() error {
		return k.Do(http.MethodPost, resourcesAPI+"namespaces/generated/intentions?fieldValidation=Strict",
			list.Items[0], &stored)
	})
	if got := stored.At("spec", "from", "spiffeID"); got != w.IDOf("web") {
		t.Errorf("the stored caller is %v, want %s", got, w.IDOf("web"))
	}
}
