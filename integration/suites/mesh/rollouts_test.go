//go:build integration

package mesh

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// TestRollouts makes routine changes to workloads in strict namespaces while they are being called.
func TestRollouts(t *testing.T) {
	harness.Slow(t)
	ctx, cancel := context.WithTimeout(context.Background(), 25*time.Minute)
	t.Cleanup(cancel)
	p := newMeshCluster(t, "example.org")
	p.Ctx = ctx
	p.installMesh("resources=true")
	t.Run("new_id", func(t *testing.T) {
		harness.TypesManual(t)
		newIDRecipe(p.in(t, "").namespace("shop", "strict"))
	})
	t.Run("mixed", func(t *testing.T) { mixedService(p.in(t, "").namespace("optout", "strict")) })
}

// newIDRecipe follows "Give pods a new ID". The pods of web present their ID through the proxy, and also in their own
// handshakes, from the socket and from files.
func newIDRecipe(shop *meshPlay) {
	const (
		newID  = "spiffe://example.org/apps/shop/web"
		volume = `{name: identity,
    csi: {driver: csi.countersign.io, readOnly: true, volumeAttributes: {files: "true"}}}`
		mounts = "volumeMounts: [{name: identity, mountPath: /run/countersign, readOnly: true}]"
	)
	t, page := shop.T, shop.recipe("identities/kubernetes-resources.md")
	web, cart := shop.webApp("web", 2), clientApp("cart", "", "load", "http://web/")
	web.spec = strings.Replace(web.spec, "volumes: [", "volumes: ["+volume+", ", 1)
	web.service = "ports: [{name: http, port: 80, targetPort: http}, {name: socket, port: 8443}, " +
		"{name: files, port: 8444}]"
	cart.spec = "volumes: [" + volume + "]"
	for from, port := range map[string]int{"socket": 8443, "files": 8444} {
		more := fmt.Sprintf("%s, lifecycle: {preStop: {sleep: {seconds: 4}}}, "+
			"readinessProbe: {tcpSocket: {port: %d}, periodSeconds: 1, timeoutSeconds: 10}", mounts, port)
		web.containers = append(web.containers,
			container(from, toolsImage, more, "/pod", "mutual-serve", from, fmt.Sprint(":", port)))
		cart.containers = append(cart.containers,
			container(from, toolsImage, mounts, "/pod", "mutual-call", fmt.Sprint("web:", port)))
	}
	shop.Apply(`{apiVersion: countersign.io/v1alpha1, kind: Intention, metadata: {name: cart-to-web, namespace: shop},
  spec: {from: {serviceAccount: cart}, to: {serviceAccount: web}, action: allow}}`)
	shop.deploy(web)
	shop.ready("web", 2)
	shop.deploy(cart)
	client := shop.ready("cart", 1)
	load, socket, files := client.follow("load"), client.follow("socket"), client.follow("files")
	presents := func(id string) {
		t.Helper()
		for _, r := range []*harness.RunningPod{socket, files} {
			from := len(r.Seen())
			r.Next("served", from+10)
			for _, g := range r.Seen()[from:] {
				if g.Event == "served" && g.ID != id {
					t.Fatalf("a pod presents %s, want %s", g.ID, id)
				}
			}
		}
	}

	page.save("web-id.yaml", "web-intentions.yaml")
	unharmed("a new ID", func() {
		for _, l := range harness.DutyLines(t) {
			switch {
			case strings.Contains(l.Text, `"Last"`):
				presents(shop.id("web"))
			case strings.HasPrefix(l.Text, "kubectl delete intention"):
				presents(newID)
			}
			shop.m.OK(l.Text)
		}
		shop.eventually("the pods lose the old ID", func() error {
			if out := shop.countersign("entry", "list", "-o", "json"); strings.Contains(out, `"last"`) {
				return fmt.Errorf("the entries are %s", out)
			}
			return nil
		})
		presents(newID)
	}, load, socket, files)

	const restarts = "kubectl get pods -n shop -l app=web " +
		"-o jsonpath='{.items[*].status.initContainerStatuses[*].restartCount}'"
	if got := shop.m.OK(restarts); got != "0 0" {
		t.Errorf("the proxies have restarted %q times, want never", got)
	}
}

// mixedService rolls a Deployment into the mesh and out again. It stops each rollout where the Service has pods of both
// kinds, because the last old pod's end would otherwise hide a failure.
func mixedService(ns *meshPlay) {
	const (
		optOut = `"template": {"metadata": {"annotations": {"countersign.io/inject": "false"}}}`
		optIn  = `"template": {"metadata": {"annotations": {"countersign.io/inject": null}}}`
		named  = "Service web.optout of"
	)
	ns.m.OK("kubectl label namespace optout countersign.io/egress=permissive")
	ns.allowAll()
	web := ns.webApp("web", 1)
	web.annotations = `countersign.io/inject: "false"`
	ns.deploy(web)
	ns.ready("web", 1)
	ns.deploy(clientApp("client", "", "load", "http://web/"))
	load := ns.ready("client", 1).follow("load")
	patch := func(spec string) {
		ns.m.OK(`kubectl patch -n optout deployment web -p '{"spec": {` + spec + `}}'`)
	}
	rolledOut := func() { ns.m.OK("kubectl rollout status --timeout=3m -n optout deployment/web") }
	const check = "kubectl exec -n countersign countersign-0 -- /countersign check -o json"

	unharmed("a pod with a proxy that never becomes ready", func() {
		patch(`"template": {"metadata": {"annotations": {"countersign.io/inject": null}},
			"spec": {"readinessGates": [{"conditionType": "example.org/never"}]}}`)
		ns.prints(ns.m, "kubectl get pods -n optout -l app=web", `2/2 +Running`)
	}, load)
	if out, _, _ := ns.m.Run(check); strings.Contains(out, named) {
		ns.T.Errorf("check names a Service that works:\n%s", out)
	}

	// The pod with a proxy is ready, but not available for ten minutes. So the one without a proxy stays.
	ns.m.OK("kubectl rollout undo -n optout deployment/web")
	ns.ready("web", 1)
	patch(`"minReadySeconds": 590, ` + optIn)
	ns.ready("web", 2)
	unharmed("ready pods of both kinds", func() { ns.prints(ns.m, check, named) }, load)
	unharmed("the end of the pod without a proxy", func() {
		patch(`"minReadySeconds": 0`)
		rolledOut()
		ns.ready("web", 1)
	}, load)

	// The long hook keeps the old pod in the Service while it terminates.
	patch(`"template": {"spec": {"terminationGracePeriodSeconds": 300,
		"containers": [{"name": "nginx", "lifecycle": {"preStop": {"sleep": {"seconds": 300}}}}]}}`)
	rolledOut()
	ns.ready("web", 1)
	patch(optOut)
	rolledOut()
	unharmed("a pod with a proxy that terminates", func() {
		ns.prints(ns.m, "kubectl get pods -n optout -l app=web", `2/2 +Terminating`)
	}, load)
	failed := slices.DeleteFunc(load.Seen(), func(g harness.Glimpse) bool { return g.Event != "failed" })
	ns.T.Logf("these calls failed while kube-proxy and the caller disagreed: %v", failed)
	ns.m.OK("kubectl delete -n optout deployment/web --wait=false && " +
		"kubectl delete pods -n optout -l app=web --grace-period=1 --wait=false")
}
