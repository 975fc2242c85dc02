//go:build integration

package platform

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/integration/vm"
)

// meshApps has a strict namespace in which only the client may call the server.
const meshApps = `apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {countersign.io/mesh: strict}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec: {selector: {app: web}, ports: [{port: 8080}]}
`

const meshPod = `---
apiVersion: v1
kind: ServiceAccount
metadata: {name: %[1]s, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: %[1]s, namespace: shop, labels: {app: %[1]s}}
spec:
  serviceAccountName: %[1]s
  containers:
  - {name: main, image: node.test/tools:1, imagePullPolicy: Never, securityContext: {runAsUser: 1000}, command: [%[2]s]}
`

// TestKubeletWithSystemdDriver runs the chart and the mesh on the machine. The control plane runs outside it.
func TestKubeletWithSystemdDriver(t *testing.T) {
	harness.Slow(t, "vm", "kubernetes", "kubeapi", "containerd", "helm", "apt:curl")
	files := newFiles(t)
	programs := harness.Built(t, harness.BuildStatic)
	n, err := harness.StartNode(func(c *node.Config) { c.Services = true })
	must(t, err)
	place, err := n.ReserveMachine(t.Context(), filepath.Join(files, "node"), vm.Files+"/node")
	must(t, err)
	defer place.Tap.Close()
	addNodeFiles(t, files, programs)

	m := boot(t, vm.Config{Files: files, Tap: place.Tap})
	m.OK(strings.Join([]string{
		vm.Files + "/platform/kubelet", place.Name, place.Address, place.FirstPod, place.LastPod, vm.TapMAC,
	}, " "))

	kube := (&harness.Play{Stage: &harness.Stage{N: n}, T: t, Ctx: m.Ctx}).Terminal()
	t.Cleanup(func() {
		if t.Failed() {
			kube.Run("kubectl get pods -A -o wide; kubectl get events -A | tail -40; " +
				"kubectl logs -n countersign -l app.kubernetes.io/instance=countersign --tail 30")
		}
	})
	must(t, n.StopKubelet(m.Ctx)) // so that every pod runs on the machine
	kube.OK("kubectl delete node " + node.Name + " && kubectl wait node/" + place.Name + " --for=create --timeout=10m")
	m.OK("install -d -m 777 /srv/member")
	must(t, n.Apply(m.Ctx, `apiVersion: v1
kind: PersistentVolume
metadata: {name: member}
spec: {capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv/member}}`))
	kube.OK("helm install countersign deploy/chart -n countersign --create-namespace --wait --timeout 15m --set " +
		"trustDomain=example.org,image.registry=countersign.io,image.tag=local,members.replicas=1,mesh.enabled=true," +
		"seal.onVolume=true")

	// The member takes four fifths of the chart's limit of 1 GiB, and not of the machine's memory.
	address := kube.OK("kubectl get pod -n countersign countersign-0 -o jsonpath={.status.podIP}")
	limit := m.OK("curl -fsS " + address + ":8080/metrics | awk '$1 == \"go_gc_gomemlimit_bytes\" { print $2 }'")
	if got, err := strconv.ParseFloat(strings.TrimSpace(limit), 64); err != nil || int(got)>>20 != 1024*4/5 {
		t.Errorf("the member's GOMEMLIMIT is %q, want 819 MiB", limit)
	}

	must(t, n.Apply(m.Ctx, meshApps+fmt.Sprintf(meshPod, "web", `/pod, probed, http, ":8080"`)+
		fmt.Sprintf(meshPod, "client", "/pod, pause")))
	kube.OK("kubectl wait -n shop pod/web pod/client --for=condition=Ready --timeout=15m")
	m.OK("grep kubepods-burstable /proc/$(pgrep -of 'pod probed')/cgroup")

	const call = "kubectl exec -n shop client -c main -- " +
		"/usr/bin/curl -fsS -m 60 -H 'X-Probe: yes' web.shop:8080/health"
	kube.Refuses(call, "curl: ")
	kube.OK("kubectl exec -n countersign countersign-0 -- /countersign intention create --allow " +
		"--from spiffe://example.org/ns/shop/sa/client --to spiffe://example.org/ns/shop/sa/web")
	machine{Terminal: kube}.soon(call)

	web := kube.OK("kubectl get pod -n shop web -o jsonpath={.status.podIP}")
	m.Refuses("curl -fsS -m 60 "+web+":8080/health", "curl: ")
}

// addNodeFiles adds the kubelet, kube-proxy, and the images that pods need.
func addNodeFiles(t *testing.T, files, programs string) {
	copyInto(t, files, cluster.Tool("kubernetes/bin/kubelet"), cluster.Tool("kubernetes/bin/kube-proxy"))

	pod := []string{filepath.Join(programs, "pod")}
	tools := node.Image{Name: "node.test/tools:1", Programs: pod}
	must(t, tools.AddLinked("", "/usr/bin/curl"))
	for name, image := range map[string]node.Image{
		"tools": tools, "pause": {Name: node.PauseImage, Programs: pod, Entrypoint: []string{"/pod", "pause"}},
	} {
		var archive bytes.Buffer
		must(t, image.Write(&archive))
		must(t, os.WriteFile(filepath.Join(files, "image", name+".tar"), archive.Bytes(), 0o644))
	}
}
