package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/node"
)

const kubeInstallKey, kubePodsKey = "kube-install", "kube-pods"

// onKubernetes measures rows on a new node of real Kubernetes, with members, agent and all on the same cores. It needs
// root and what make integration builds; without them the rows say so, and nothing else suffers.
func (b *bench) onKubernetes(ctx context.Context, services bool, measure func(context.Context, *node.Node) error,
	keys ...string) (failed bool) {
	keys = slices.DeleteFunc(keys, func(k string) bool { return !b.only.MatchString(k) })
	if len(keys) == 0 {
		return false
	}
	if _, err := os.Stat(cluster.Tool("containerd")); err != nil || os.Getuid() != 0 {
		for _, k := range keys {
			b.result(k).err = errors.New("it needs root, and integration/tools/install kubernetes kubeapi containerd")
		}
		return false
	}
	b.say("starting Kubernetes, measuring %s", strings.Join(keys, ", "))
	host := gauge.ReadHost()
	err := b.withNode(ctx, services, measure)
	if b.noteStolen(keys, host.Stolen()); err != nil {
		b.fail([]group{{keys: keys}}, err)
		return true
	}
	return false
}

// measureKubeInstall installs the chart, creates a pod right away, and stops the clock when that pod has its SVID.
func (b *bench) measureKubeInstall(ctx context.Context, n *node.Node, app string) error {
	i := node.Installation{
		Countersign: filepath.Join(b.bin, "countersign"), Programs: b.bin, TrustDomain: trustDomain, Members: 3,
	}
	if err := errors.Join(n.Build(ctx, i.Images()...), n.DefaultStorageClass(ctx)); err != nil {
		return err
	}
	began := time.Now()
	manifest, err := i.Render(ctx)
	if err != nil {
		return err
	}
	if err := n.Apply(ctx, manifest); err != nil {
		return err
	}
	applied := time.Since(began)
	pods, err := n.Burst(ctx, node.Burst{Namespace: "first", Count: 1, Image: app, Attributes: `{}`})
	if err != nil {
		return err
	}
	took := (applied + pods[0].Asked).Seconds()
	b.sample("KubeInstall", 1, took, "s")
	b.result(kubeInstallKey).add(check{got: took, bar: 30, moonshot: 10}, "%.0f s", took)
	_, err = n.WaitReady(ctx, "countersign", "app.kubernetes.io/name=countersign", i.Members)
	return err
}

func (b *bench) withNode(ctx context.Context, services bool,
	measure func(context.Context, *node.Node) error) error {
	ctx, cancel := context.WithTimeout(ctx, 40*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, "go", "build", "-o", b.bin+"/", "./integration/pod", "./integration/node/hold",
		"./integration/bench/meshpod")
	cmd.Dir = b.root
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building: %w\n%s", err, out)
	}
	dir, err := os.MkdirTemp("", "cs-k-") // short: sockets live in it
	if err != nil {
		return fmt.Errorf("making a folder: %w", err)
	}
	defer os.RemoveAll(dir)
	n, err := node.Start(ctx, node.Config{
		Dir: dir, Hold: filepath.Join(b.bin, "hold"),
		Pause: filepath.Join(b.bin, "pod"), Services: services,
	})
	if err != nil {
		return err
	}
	defer n.Close()
	return measure(ctx, n)
}

// measureKubePods installs the chart, and starts 200 pods at once.
func (b *bench) measureKubePods(ctx context.Context, n *node.Node) error {
	const app = "node.test/app:1"
	if err := n.Build(ctx, node.Image{Name: app, Programs: []string{filepath.Join(b.bin, "pod")}}); err != nil {
		return err
	}
	if err := b.measureKubeInstall(ctx, n, app); err != nil {
		return err
	}
	if !b.only.MatchString(kubePodsKey) {
		return nil
	}
	r, count := b.result(kubePodsKey), b.n(200, 20)
	var alone spread // the same pods without the product
	for _, c := range []struct {
		name, what string
		burst      node.Burst
	}{
		{"KubePodsAlone", "the same pods without the product", node.Burst{Alone: true}},
		{"KubePods", "the SVID is there before the program", node.Burst{Attributes: `{}`}},
	} {
		c.burst.Namespace, c.burst.Count, c.burst.Image = "burst", count, app
		began, host := time.Now(), gauge.ReadHost()
		took, err := n.Burst(ctx, c.burst)
		if err != nil {
			return err
		}
		if stolen := host.Stolen(); stolen >= busyHost { // in one burst alone, it would shift the difference
			r.note("%s: the host took %.0f %% of the machine's CPU time", c.what, stolen)
		}
		var ran, asked []float64
		refused := 0
		for _, d := range took {
			refused += d.Refused
			ran, asked = append(ran, ms(d.Began)), append(asked, ms(d.Asked))
		}
		p, whole := spreadOf(ran), spreadOf(asked)
		b.sample(c.name, count, p.p50, "p50-ms", p.p99, "p99-ms", p.max, "max-ms", whole.p50, "asked-p50-ms",
			whole.p99, "asked-p99-ms")
		r.note("%s: program's start to first SVID p50 %.0f ms, p99 %.0f ms (fastest %.1f, slowest %.0f, of %d pods); "+
			"from the request for all of them p50 %.1f s, p99 %.1f s; %d mounts were put off; "+
			"all had come and gone after %.0f s",
			c.what, p.p50, p.p99, p.min, p.max, count, whole.p50/1000, whole.p99/1000, refused,
			time.Since(began).Seconds())
		if c.burst.Alone {
			alone = p
			continue
		}
		r.add(check{got: p.p99 - alone.p99, bar: 250, moonshot: 50},
			"p50 %.0f ms, p99 %.0f ms; pods that serve an SVID to themselves: p50 %.0f ms, p99 %.0f ms",
			p.p50, p.p99, alone.p50, alone.p99)
	}
	return nil
}
