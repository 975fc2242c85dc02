//go:build integration

package kube

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// sharedNode is the node that tests share that do not harm it: bringing one up takes 10 to 20 s. A test has namespaces
// of its own.
var sharedNode = sync.OnceValues(func() (*node.Node, error) {
	return harness.StartNode(func(c *node.Config) { c.Sandbox = gvisorDir })
})

// kubernetes returns the shared node, and logs diagnostics if the test fails.
func kubernetes(t *testing.T) (context.Context, *node.Node) {
	t.Helper()
	harness.NeedRoot(t)
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	t.Cleanup(cancel)
	began := time.Now()
	n, err := sharedNode()
	if err != nil {
		t.Fatal(err)
	}
	if took := time.Since(began); took > time.Second {
		t.Logf("Kubernetes ready after %.1f s", took.Seconds())
	}
	t.Cleanup(func() {
		if t.Failed() {
			for _, d := range []string{"kubelet", "api"} {
				t.Logf("--- %s\n%s", d, n.Log(d))
			}
		}
	})
	return ctx, n
}

// TestNode shows that the node is a Kubernetes: pods run, have tokens and names, and end.
func TestNode(t *testing.T) {
	ctx, n := kubernetes(t)
	manifest := `
apiVersion: v1
kind: Namespace
metadata: {name: first}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: first}
spec: {clusterIP: None, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web, namespace: first}
spec:
  replicas: 2
  serviceName: web
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "` + harness.AppImage + `", imagePullPolicy: Never, command: [/pod, pause]}]
`
	began := time.Now()
	if err := n.Apply(ctx, manifest); err != nil {
		t.Fatal(err)
	}
	pods, err := n.WaitReady(ctx, "first", "app=web", 2)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("two pods ready after %v", time.Since(began).Round(time.Millisecond))
	var want []string
	for _, p := range pods {
		want = append(want, p.Status.PodIP)
	}
	slices.Sort(want)
	// The endpoints follow the pods, later when the controllers have only just found their API server again.
	for end := time.Now().Add(time.Minute); ; time.Sleep(time.Second) {
		out, err := n.Exec(ctx, "first", "web-0", "", "/pod", "resolve", "web.first",
			"web-0.web.first.svc.cluster.local", "kubernetes.default.svc")
		lines := strings.Split(strings.TrimSpace(out), "\n")
		if err == nil && len(lines) == 3 && lines[0] == strings.Join(want, " ") &&
			strings.Contains(lines[0], lines[1]) && lines[2] == node.APIService {
			break
		}
		if time.Now().After(end) {
			t.Errorf("names: got %q, %v; want %v first", lines, err, want)
			break
		}
	}
	if err := n.Delete(ctx, manifest); err != nil {
		t.Fatal(err)
	}
	if err := n.WaitGone(ctx, "/api/v1/namespaces", "first"); err != nil {
		t.Fatal(err)
	}
}
