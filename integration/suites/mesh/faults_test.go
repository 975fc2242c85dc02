//go:build integration

package mesh

import (
	"context"
	"errors"
	"net"
	"strings"
	"syscall"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/internal/task/retry"
)

// loadPath is in every request of the load. It must never be readable on the wire.
const loadPath = "/never-in-plain-sight"

// withLoad starts nginx, and a client that keeps it busy.
func (p *meshPlay) withLoad(replicas int, more ...string) (client *meshPod, load *harness.RunningPod) {
	p.T.Helper()
	p.allowAll()
	p.deploy(p.webApp("web", replicas),
		clientApp("client", "", append([]string{"load", "http://web." + p.NS + loadPath}, more...)...))
	p.ready("web", replicas)
	client = p.ready("client", 1)
	return client, client.follow("load")
}

// meshUnderLoad replaces the root and the server's pods. No request fails, and an idle connection lasts.
func meshUnderLoad(p *meshPlay) {
	harness.Slow(p.T)
	p = p.namespace("busy", "strict")
	p.deploy(natsApp())
	client, load := p.withLoad(2, "visit", "nats.busy:4222")
	idle := client.follow("visit")
	saw := connected(idle)
	unharmed("a root rotation and a rolled Deployment", func() {
		before := p.countersign("bundle", "show", "--format", "pem")
		// The deadline ends the wait for the SVIDs of pods that have ended meanwhile.
		p.countersign("bundle", "rotate", "--use-deadline", "80s", "--ignore", "publishing")
		p.restart("deployment/web")
		p.ready("web", 2)
		p.countersign("bundle", "status", "--kind", "x509", "--watch")
		if after := p.countersign("bundle", "show", "--format", "pem"); strings.Contains(after, before) {
			p.T.Error("the old root is still trusted")
		}
	}, load)
	if seen := idle.Seen(); len(seen) != saw {
		p.T.Errorf("the idle connection did not last: %v", seen[saw:])
	}
}

// meshAway takes the agent, the proxies and the members away. The namespace is permissive, where falling back to
// plaintext would work.
func meshAway(p *meshPlay) {
	// The outages last as long as Kubernetes takes to stop and start pods. The SVIDs must outlive them on any machine.
	p.Install("--set", "members.config={x509_ttl: 1h}")
	p.m.OK("kubectl rollout status --timeout=3m -n countersign statefulset/countersign")
	p.awaitWebhook()
	p = p.namespace("away", "permissive")
	p.deploy(p.webApp("other", 1))
	p.m.OK(`kubectl create service clusterip -n away moving --tcp 80:8080 -o json --dry-run=client |
		kubectl set selector --local -f - app=web -o json | kubectl create -f -`)
	client, load := p.withLoad(1)
	p.ready("other", 1)
	tap := p.tapped(func() {
		unharmed("the agent away and back", func() { meshAgentAway(p, client, load) }, load)
		p.killProxy(p.ready("web", 1), "8080", load)
		p.killProxy(client, "4810", load) // without a listener, only this port leads to the proxy
		unharmed("the members away and back", func() { meshMembersAway(p, client, load) }, load)
	})
	if tap.Saw(loadPath) {
		p.T.Error("a request passed in plaintext")
	}
}

func meshAgentAway(p *meshPlay, client *meshPod, load *harness.RunningPod) {
	const agents = "app.kubernetes.io/name=countersign-agent"
	onNodesWith := func(label string) {
		p.m.OK(`kubectl patch -n countersign daemonset/countersign-agent ` +
			`-p '{"spec": {"template": {"spec": {"nodeSelector": {"away": ` + label + `}}}}}'`)
	}
	known := byHTTP("web.away")
	client.reaches(known)
	late := node.Beyond + ":7071"
	connectFails := func() {
		if _, err := client.try(byHTTP(late)); err == nil || !strings.Contains(err.Error(), "curl: (7)") {
			p.T.Errorf("a call to a closed port: %v, want the connect to fail", err)
		}
	}
	connectFails()
	onNodesWith(`"yes"`)
	_, err := p.N.WaitReady(p.Ctx, "countersign", agents, 0)
	p.must(err)
	// A client can go on to its next address, and a new server is reached.
	connectFails()
	client.reaches(byHTTP(p.serveBeyondAt(late)))
	// A new pod's program does not start before the mesh: its first call succeeds, and is not in plaintext.
	p.deploy(meshApp{name: "early", spec: "restartPolicy: Never", containers: []string{
		container("main", toolsImage, "", known(loadPath[1:])...),
	}})
	// The first call to an address waits for the agent.
	first := make(chan error, 1)
	go func() {
		_, err := client.try(func(word string) []string {
			return append(byHTTP("other.away"+loadPath)(word), "-m", "60")
		})
		first <- err
	}()
	load.Next("served", len(load.Seen())+10)
	client.onTheWire(false, known)
	if phase := p.Get("early").Status.Phase; phase != corev1.PodPending {
		p.T.Errorf("a pod that was made without an agent is %s", phase)
	}
	onNodesWith("null")
	_, err = p.N.WaitReady(p.Ctx, "countersign", agents, 1)
	p.must(err)
	p.must(<-first)
	p.await("early", "the waiting pod has run", func(o *corev1.Pod) bool {
		return o.Status.Phase == corev1.PodSucceeded
	})
}

// killProxy checks that a pod refuses connections from the end of its proxy until the kubelet has started another.
func (p *meshPlay) killProxy(pod *meshPod, port string, load *harness.RunningPod) {
	p.T.Helper()
	ctx, cancel := context.WithTimeout(p.Ctx, time.Minute)
	defer cancel()
	refused := make(chan bool, 1)
	go func() { // as a caller outside the mesh; a proxy that runs accepts it
		for retry.Sleep(ctx, 10*time.Millisecond) {
			if c, err := p.N.Dial(ctx, "tcp", net.JoinHostPort(pod.Status.PodIP, port)); err == nil {
				c.Close()
			} else if errors.Is(err, syscall.ECONNREFUSED) {
				break
			}
		}
		refused <- ctx.Err() == nil
	}()
	load.Next("served", len(load.Seen()))
	began := time.Now()
	p.must(p.N.Signal(p.Ctx, pod.Pod, "countersign-proxy", syscall.SIGKILL))
	if !<-refused {
		p.T.Errorf("pod %s took connections without its proxy", pod.Name)
	}
	p.await(pod.Name, "the proxy is back", func(o *corev1.Pod) bool {
		proxy := containerStatus(o, "countersign-proxy")
		return proxy.RestartCount == 1 && proxy.Ready
	})
	load.Next("served", len(load.Seen())+3)
	p.T.Logf("pod %s served again %v after its proxy was killed", pod.Name, harness.Since(began))
}

func meshMembersAway(p *meshPlay, client *meshPod, load *harness.RunningPod) {
	const selector = "app.kubernetes.io/name=countersign"
	moving := byHTTP("moving.away")
	client.reaches(moving)
	p.m.OK("kubectl scale -n countersign statefulset/countersign --replicas 0")
	_, err := p.N.WaitReady(p.Ctx, "countersign", selector, 0)
	p.must(err)

	late := clientApp("late", "")
	err = p.N.Apply(p.Ctx, late.manifest(p.NS))
	if err == nil || !strings.Contains(err.Error(), "mesh.countersign.io") {
		p.T.Errorf("making a pod without the webhook: %v", err)
	}
	out := clientApp("opted-out", "")
	out.annotations = `countersign.io/inject: "false"`
	p.deploy(out)

	// The address gets another owner, and nobody can tell the caller's proxy.
	p.m.OK("kubectl set selector -n away service/moving app=other")
	client.refusedSoon(moving)
	p.ready("opted-out", 1).reaches(moving)
	load.Next("served", len(load.Seen())+5)

	p.m.OK("kubectl scale -n countersign statefulset/countersign --replicas 1")
	_, err = p.N.WaitReady(p.Ctx, "countersign", selector, 1)
	p.must(err)
	client.onTheWire(false, moving)
	p.eventually("the webhook is back", func() error { return p.N.Apply(p.Ctx, late.manifest(p.NS)) })
	p.ready("late", 1).onTheWire(false, moving)
}
