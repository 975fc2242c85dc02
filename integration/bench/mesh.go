package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/mesh"
)

const (
	meshLatencyKey, meshMemoryKey, meshDirectoryKey = "mesh-latency", "mesh-memory", "mesh-directory"
	meshImage                                       = "node.test/meshpod:1"
)

// meshRig has the same client and server in the namespaces plain and strict.
type meshRig struct {
	*bench
	node    *node.Node
	servers map[string]string // by namespace: the address of the server's Service
}

func (b *bench) measureMesh(ctx context.Context, n *node.Node) error {
	r := &meshRig{bench: b, node: n, servers: map[string]string{}}
	err := n.Build(ctx, node.Image{Name: meshImage, Programs: []string{filepath.Join(b.bin, "meshpod")}})
	if err != nil {
		return err
	}
	// With one member, it is known which one the agent asks.
	if err := n.Install(ctx, node.Installation{
		Countersign: filepath.Join(b.bin, "countersign"), Programs: b.bin, TrustDomain: trustDomain, Members: 1,
		Set: []string{"mesh.enabled=true"},
	}); err != nil {
		return err
	}
	if _, err := n.Exec(ctx, "countersign", "countersign-0", "countersign", "/countersign", "intention", "create",
		"--from", "spiffe://"+trustDomain, "--to", "spiffe://"+trustDomain, "--allow"); err != nil {
		return err
	}
	if err := errors.Join(r.deploy(ctx, "plain", ""), r.deploy(ctx, "strict", mesh.Label+": strict")); err != nil {
		return err
	}
	for _, step := range []struct {
		keys    []string
		measure func(context.Context) error
	}{
		{[]string{meshLatencyKey, meshMemoryKey}, r.latency}, {[]string{meshMemoryKey}, r.podMemory},
		{[]string{meshConnectKey}, r.connect}, {[]string{meshDirectoryKey}, r.directory},
	} {
		if slices.ContainsFunc(step.keys, b.only.MatchString) {
			if err := step.measure(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// deploy gives the programs a CPU request. Without one, busy loops would starve those that have no proxy beside them.
func (r *meshRig) deploy(ctx context.Context, ns, label string) error {
	manifest := fmt.Sprintf(`
apiVersion: v1
kind: Namespace
metadata: {name: %[1]s, labels: {%[2]s}}
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: %[1]s}
spec: {selector: {app: server}, ports: [{port: 8080}]}
`, ns, label)
	for _, name := range []string{"client", "server"} {
		manifest += fmt.Sprintf(`---
apiVersion: apps/v1
kind: Deployment
metadata: {name: %[1]s, namespace: %[2]s}
spec:
  selector: {matchLabels: {app: %[1]s}}
  template:
    metadata: {labels: {app: %[1]s}}
    spec: {containers: [{name: main, image: %[3]s, command: [/meshpod, serve], resources: {requests: {cpu: 100m}}}]}
`, name, ns, meshImage)
	}
	if err := r.node.Apply(ctx, manifest); err != nil {
		return err
	}
	if _, err := r.node.WaitReady(ctx, ns, "app", 2); err != nil {
		return err
	}
	var s corev1.Service
	if err := r.node.Do(ctx, "GET", "/api/v1/namespaces/"+ns+"/services/server", nil, &s); err != nil {
		return err
	}
	r.servers[ns] = s.Spec.ClusterIP + ":8080"
	return retryFor(time.Minute, func() error { _, err := r.ask(ctx, ns, "fresh", 1, r.servers[ns]); return err })
}

// ask returns the microseconds of each request of the namespace's client.
func (r *meshRig) ask(ctx context.Context, ns, way string, count int, addresses ...string) (took []float64, err error) {
	pods, err := r.node.WaitReady(ctx, ns, "app=client", 1)
	if err != nil {
		return nil, err
	}
	out, err := r.node.Exec(ctx, ns, pods[0].Name, "main",
		append([]string{"/meshpod", way, strconv.Itoa(count)}, addresses...)...)
	if err != nil {
		return nil, err
	}
	return took, json.Unmarshal([]byte(out), &took)
}

// compare alternates between the namespaces, so that both meet the same noise. Each gets n samples.
func (r *meshRig) compare(ctx context.Context, way string, rounds, count int) (with, without spread, n int, err error) {
	samples := map[string][]float64{}
	for range rounds {
		for ns, server := range r.servers {
			took, err := r.ask(ctx, ns, way, count, server)
			if err != nil {
				return with, without, 0, err
			}
			samples[ns] = append(samples[ns], took...)
		}
	}
	return spreadOf(samples["strict"]), spreadOf(samples["plain"]), len(samples["strict"]), nil
}

func (r *meshRig) latency(ctx context.Context) error {
	for _, c := range []struct {
		way, what string
		count     int
	}{{"kept", "on an open connection", 2000}, {"fresh", "with a new connection", 200}} {
		with, without, n, err := r.compare(ctx, c.way, r.n(10, 2), c.count)
		if err != nil {
			return err
		}
		p50, p99 := (with.p50-without.p50)/1000, (with.p99-without.p99)/1000
		r.sample("MeshAdded/"+c.way, n, p50, "p50-ms", p99, "p99-ms")
		r.result(meshLatencyKey).add(check{}, "%s: p50 +%.2f ms, p99 +%.2f ms (without the mesh %.2f and %.2f)",
			c.what, p50, p99, without.p50/1000, without.p99/1000)
	}
	return nil
}

func (r *meshRig) podMemory(ctx context.Context) error {
	for _, app := range []string{"client", "server"} {
		proxy, _, err := r.usage(ctx, "strict", "app="+app, mesh.Container)
		alone, _, aloneErr := r.usage(ctx, "plain", "app="+app, "main")
		if err := errors.Join(err, aloneErr); err != nil {
			return err
		}
		r.sample("MeshMemory/"+app, 1, proxy.RSS, "MiB", proxy.Anon, "own-MiB")
		r.result(meshMemoryKey).add(check{}, "%s: %v", app, proxy)
		r.result(meshMemoryKey).note("the %s itself has %v", app, alone)
	}
	return nil
}

// usage returns the memory and CPU time of the one process of a container.
func (r *meshRig) usage(ctx context.Context, ns, selector, container string) (gauge.Memory, time.Duration, error) {
	pods, err := r.node.WaitReady(ctx, ns, selector, 1)
	if err != nil {
		return gauge.Memory{}, 0, err
	}
	files, _ := filepath.Glob("/proc/[0-9]*/cgroup")
	for _, c := range append(pods[0].Status.InitContainerStatuses, pods[0].Status.ContainerStatuses...) {
		for _, file := range files {
			groups, _ := os.ReadFile(file)
			if c.Name == container && strings.Contains(string(groups), filepath.Base(c.ContainerID)) {
				pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(file)))
				m, err := gauge.MemoryOf(pid)
				used, cpuErr := gauge.CPU(pid)
				return m, used, errors.Join(err, cpuErr)
			}
		}
	}
	return gauge.Memory{}, 0, fmt.Errorf("container %s of pod %s has no process", container, pods[0].Name)
}

// directory fills the cluster, has the client dial every Service, and then makes connections.
func (r *meshRig) directory(ctx context.Context) error {
	member := func() (gauge.Memory, time.Duration, error) {
		return r.usage(ctx, "countersign", "app.kubernetes.io/name=countersign", "countersign")
	}
	empty, _, err := member()
	if err != nil {
		return err
	}
	services, connections := r.n(500, 20), r.n(20_000, 1000)
	r.say("creating %d Services and %d pods", services, 10*services)
	addresses, err := r.populate(ctx, services)
	if err != nil {
		return err
	}
	if _, err := r.ask(ctx, "strict", "touch", 1, addresses...); err != nil {
		return err
	}
	status, err := r.node.Exec(ctx, "countersign", "countersign-0", "countersign",
		"/countersign", "mesh", "status", "many", "-o", "json")
	if last := fmt.Sprint("app-", services-1); err != nil || !strings.Contains(status, last) {
		return errors.Join(err, fmt.Errorf("the member does not know %s", last))
	}
	full, before, err := member()
	if err != nil {
		return err
	}
	meter := gauge.Signing()
	defer meter.Signature()
	if _, err := r.ask(ctx, "strict", "fresh", connections, r.servers["strict"]); err != nil {
		return err
	}
	later, after, err := member()
	if err != nil {
		return err
	}
	res, each := r.result(meshDirectoryKey), us(after-before)/float64(connections)
	r.sample("MeshDirectory", 10*services, full.Anon-empty.Anon, "MiB", each, "us/connection")
	res.add(check{}, "the member has %v, and %v without them", full, empty)
	res.add(check{got: later.Anon, bar: 1.05 * full.Anon},
		"after %d connections %v, and %.0f us (%s) of its CPU for each, its idle work included",
		connections, later, each, sigs(each, meter.Signature()))
	return nil
}

// populate creates Services of ten pods each, and returns their addresses. The pods pass the webhook and get addresses,
// but their node has no kubelet.
func (r *meshRig) populate(ctx context.Context, services int) ([]string, error) {
	const base = "/api/v1/namespaces/many"
	if err := r.node.Apply(ctx, `
apiVersion: v1
kind: Namespace
metadata: {name: many, labels: {`+mesh.Label+`: strict}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: many}
---
apiVersion: v1
kind: Node
metadata: {name: absent, labels: {kubernetes.io/os: windows}}
`); err != nil {
		return nil, err
	}
	addresses := make([]string, services)
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(8)
	for i := range services {
		g.Go(func() error {
			var s corev1.Service
			s.Name = fmt.Sprint("app-", i)
			s.Spec.Selector, s.Spec.Ports = map[string]string{"many": s.Name}, []corev1.ServicePort{{Port: 80}}
			for j := range 10 {
				var p corev1.Pod
				p.Name, p.Labels = fmt.Sprint(s.Name, "-", j), s.Spec.Selector
				p.Spec = corev1.PodSpec{
					NodeName: "absent", ServiceAccountName: "app",
					Containers:  []corev1.Container{{Name: "main", Image: meshImage}},
					Tolerations: []corev1.Toleration{{Operator: corev1.TolerationOpExists}},
				}
				if err := r.node.Do(ctx, "POST", base+"/pods", p, &p); err != nil {
					return err
				}
				p.ResourceVersion, p.Status.PodIP = "", fmt.Sprintf("10.77.%d.%d", i/20, i%20*10+j+1)
				if err := r.node.Do(ctx, "PUT", base+"/pods/"+p.Name+"/status", p, nil); err != nil {
					return err
				}
			}
			err := r.node.Do(ctx, "POST", base+"/services", s, &s)
			addresses[i] = s.Spec.ClusterIP + ":80"
			return err
		})
	}
	return addresses, g.Wait()
}
