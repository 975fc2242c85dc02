//go:build integration

package kube

import (
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/internal/task/retry"
)

const (
	lifeSVID  = 30 * time.Second
	lifeToken = 10 * time.Minute // the least that an API server grants
)

// delivery is a way to bring a pod an identity that is renewed.
type delivery struct {
	name, volumes, mounts, more, socket string
	byAgent                             bool
}

func deliveries() []delivery {
	return []delivery{
		{name: "volume", mounts: harness.VolumeMounts, byAgent: true, volumes: `
  volumes:
  - {name: identity, csi: {driver: csi.countersign.io, readOnly: true, volumeAttributes: {files: "true"}}}
`},
		{name: "shared", volumes: harness.SharedSocket, mounts: harness.SharedMounts, byAgent: true},
		{
			name: "sidecar", volumes: strings.ReplaceAll(aloneVolumes, "AUDIENCE", "countersign"), more: sidecarOf(),
			mounts: "[{name: identity, mountPath: /run/countersign}]", socket: "unix:///run/countersign/pod/agent.sock",
		},
	}
}

// manifest returns the pod ROLE-WAY, which no taint evicts. A stuck pod also needs the ConfigMap "late".
func (d delivery) manifest(p *pool, role, nodeName string) (name, manifest string) {
	name = role + "-" + d.name
	if role == "stuck" {
		d.volumes += "  - {name: late, configMap: {name: late}}\n"
		d.mounts = strings.TrimSuffix(d.mounts, "]") + ", {name: late, mountPath: /late}]"
	}
	more := "  nodeName: " + nodeName + "\n  tolerations: [{operator: Exists}]\n" + d.more
	return name, p.PodManifest(name, "web", d.volumes, d.mounts, more, "/pod", "follow", d.socket)
}

// lifePod is a pod by one way of delivery.
type lifePod struct {
	*harness.RunningPod
	delivery
}

// each starts a pod by every way, or follows the present program of one that exists.
func (p *pool) each(role, nodeName string) (all []lifePod) {
	p.T.Helper()
	for _, d := range deliveries() {
		_, manifest := d.manifest(p, role, nodeName)
		p.Apply(manifest)
	}
	for _, d := range deliveries() {
		all = append(all, lifePod{p.Start(d.manifest(p, role, nodeName)), d})
	}
	return all
}

// renewed waits until each pod has an SVID that was signed after the call began, also in its files.
func (p *pool) renewed(when string, pods ...lifePod) {
	p.T.Helper()
	began := time.Now()
	for _, r := range pods {
		isNew := func(g harness.Glimpse) bool { return g.Event == "svid" && g.Expires.After(began.Add(lifeSVID)) }
		// The kubelet backs off for two minutes, which is all that Until waits.
		for time.Since(began) < 2*time.Minute && !slices.ContainsFunc(r.Seen(), isNew) {
			retry.Sleep(p.Ctx, 200*time.Millisecond)
		}
		g := r.Until("a new SVID "+when, 0, isNew)
		r.Identity()
		p.T.Logf("%s: %s has a new SVID after %v", when, r.Pod.Name, g.Time.Sub(began).Round(time.Second))
		if r.name == "volume" {
			p.retry("kubectl exec -n " + p.NS + " " + r.Pod.Name + " -- /pod files /run/countersign")
		}
	}
}

// restartContainer kills a container, and waits until the kubelet has started it again.
func (p *pool) restartContainer(pod *corev1.Pod, container string) {
	p.T.Helper()
	restarts := func(o *corev1.Pod) int32 {
		for _, c := range append(o.Status.InitContainerStatuses, o.Status.ContainerStatuses...) {
			if c.Name == container && c.State.Running != nil {
				return c.RestartCount
			}
		}
		return -1
	}
	p.noError(p.N.Signal(p.Ctx, pod, container, syscall.SIGKILL))
	p.noError(node.WaitFor(p.Ctx, p.N, "/api/v1/namespaces/"+pod.Namespace+"/pods", pod.Name, container+" runs again",
		func(o *corev1.Pod) bool { return restarts(o) > restarts(pod) }))
}

// TestNodesThroughAPodsLife takes a pod of each way of delivery through what happens to pods, on three real kubelets.
// The events that must outlast a token share one wait: the API server is away, a node sleeps, pods terminate, and
// others wait for a volume.
func TestNodesThroughAPodsLife(t *testing.T) {
	const agents = "app.kubernetes.io/name=countersign-agent"
	began := time.Now()
	step := func(what string) { t.Logf("after %v: %s", harness.Since(began), what) }
	p := newPool(t, 35*time.Minute)
	p.NS, p.Installed = "life", node.Installation{
		Countersign: filepath.Join(harness.Bin, "countersign"), Programs: p.programs, TrustDomain: harness.KubeDomain,
		Members: members, Set: []string{
			"logFormat=text", fmt.Sprintf("members.config={x509_ttl: %v, max_staleness: 1h}", lifeSVID),
			"members.antiAffinity=required", "bundle.namespaces=countersign.io/bundle=true",
			fmt.Sprint("agent.csi.tokenSeconds=", lifeToken.Seconds()),
		},
	}
	p.Install()
	for name := range p.nodes {
		p.memberOn(name)
		p.readyOn(name, "countersign", agents)
	}
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: life, labels: {countersign.io/bundle: 'true'}}\n")
	p.Account("web")
	for _, d := range deliveries() {
		_, manifest := d.manifest(p, "stuck", "node-1")
		p.Apply(manifest)
	}
	running, draining, sleeping := p.each("running", "node-1"), p.each("draining", "node-2"), p.each("asleep", "node-3")
	p.renewed("at the start", append(append(running, draining...), sleeping...)...)
	p.retry("kubectl exec -n countersign countersign-0 -- /countersign check | grep 'pods with a sidecar'")

	step("restart the containers in place")
	p.restartContainer(p.Get("running-sidecar"), "identity")
	p.renewed("after the sidecar's restart", running[2])
	for _, r := range running {
		p.restartContainer(p.Get(r.Pod.Name), "main")
	}
	running = p.each("running", "node-1")
	p.renewed("after the program's restart", running...)

	step("restart the whole pods in place, as a reboot does")
	p.noError(errors.Join(p.nodes["node-3"].PowerOff(), p.nodes["node-3"].PowerOn(p.Ctx)))
	for _, r := range sleeping {
		p.noError(node.WaitFor(p.Ctx, p.N, p.Pods(), r.Pod.Name, "it runs again", func(o *corev1.Pod) bool {
			return node.PodReady(o) && o.Status.ContainerStatuses[0].RestartCount > 0
		}))
	}
	sleeping = p.each("asleep", "node-3")
	p.renewed("after the reboot", sleeping...)

	step("let every token expire")
	for _, r := range draining {
		p.Must(http.MethodDelete, p.Pods()+"/"+r.Pod.Name,
			&metav1.DeleteOptions{GracePeriodSeconds: new(int64(7200))}, nil)
	}
	p.renewed("while it terminates", draining...)
	p.noError(errors.Join(p.nodes["node-3"].Sleep(p.Ctx), p.N.StopAPI(p.Ctx)))
	away := time.Now()
	retry.Sleep(p.Ctx, lifeToken+90*time.Second) // verifiers allow a minute for clocks
	for _, r := range append(running, draining...) {
		for _, g := range r.Seen() {
			if g.Expires.After(away.Add(lifeToken + lifeSVID)) {
				t.Errorf("%s got an SVID with an expired token: %+v", r.Pod.Name, g)
			}
		}
	}

	step("the API server returns")
	p.noError(p.N.StartAPI(p.Ctx))
	p.renewed("after the API server's return", append(running, draining[:2]...)...)

	step("the node wakes, the volume arrives, and the terminating pods' agent restarts")
	p.noError(p.nodes["node-3"].Wake(p.Ctx))
	p.Apply("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: late, namespace: life}\n")
	p.restartContainer(p.readyOn("node-2", "countersign", agents), "countersign-agent")
	p.renewed("after the node's sleep", sleeping...)
	p.renewed("after its agent's restart", draining[:2]...)
	p.renewed("after its volume has arrived", p.each("stuck", "node-1")...)

	step("the grace period ends")
	for _, r := range draining {
		seen := r.Seen()
		if last := seen[len(seen)-1]; !r.byAgent && last.Event != "error" {
			t.Errorf("%s has an identity without a token or an agent: %+v", r.Pod.Name, last)
		}
	}
	p.noError(p.nodes["node-2"].StopKubelet(p.Ctx)) // so that the programs outlive it
	for _, r := range draining[:2] {
		before := len(r.Seen())
		p.Must(http.MethodDelete, p.Pods()+"/"+r.Pod.Name,
			&metav1.DeleteOptions{GracePeriodSeconds: new(int64(1))}, nil)
		r.Until("the end of its identity", before, func(g harness.Glimpse) bool {
			return strings.Contains(g.Error, "PermissionDenied")
		})
	}
}
