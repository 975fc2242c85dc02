package main

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"countersign.io/countersign/mesh"
)

const (
	meshConnectKey = "mesh-connect"

	agentPods      = "app.kubernetes.io/name=countersign-agent"
	agentContainer = "countersign-agent"
)

// startPods runs a Deployment until the caller deletes the manifest. Its proxies request little, so that all fit.
func (r *meshRig) startPods(ctx context.Context, ns, app string, count int, container string) (string, error) {
	manifest := fmt.Sprintf(`
apiVersion: apps/v1
kind: Deployment
metadata: {name: %[1]s, namespace: %[2]s}
spec:
  replicas: %[3]d
  selector: {matchLabels: {app: %[1]s}}
  template:
    metadata: {labels: {app: %[1]s}, annotations: {%[4]s: requests.cpu=10m}}
    spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: %[5]s, %[6]s}]}
`, app, ns, count, mesh.AnnotationResources, meshImage, container)
	if err := r.node.Apply(ctx, manifest); err != nil {
		return "", err
	}
	_, err := r.node.WaitReady(ctx, ns, "app="+app, count)
	return manifest, err
}

func (r *meshRig) stopPods(ctx context.Context, ns, app, manifest string) error {
	if err := r.node.Delete(ctx, manifest); err != nil {
		return err
	}
	_, err := r.node.WaitReady(ctx, ns, "app="+app, 0)
	return err
}

// connect times connects to a known destination, while the agent is short of CPU and while it is stopped.
func (r *meshRig) connect(ctx context.Context) error {
	busy, err := r.startPods(ctx, "plain", "busy", 3, "command: [/meshpod, spin], resources: {requests: {cpu: 250m}}")
	if err != nil {
		return err
	}
	err = r.timeConnects(ctx, "busy", "beside three busy loops", r.n(10, 2))
	if err := errors.Join(err, r.stopPods(ctx, "plain", "busy", busy)); err != nil {
		return err
	}
	agents, err := r.node.WaitReady(ctx, "countersign", agentPods, 1)
	if err != nil {
		return err
	}
	// Short rounds, because the kubelet restarts an agent that stays stopped.
	return errors.Join(
		r.node.Signal(ctx, &agents[0], agentContainer, syscall.SIGSTOP),
		r.timeConnects(ctx, "stopped", "with the agent stopped", r.n(5, 2)),
		r.node.Signal(ctx, &agents[0], agentContainer, syscall.SIGCONT),
	)
}

func (r *meshRig) timeConnects(ctx context.Context, name, what string, rounds int) error {
	with, without, n, err := r.compare(ctx, "connect", rounds, 50)
	if err != nil {
		return err
	}
	p50, p99 := (with.p50-without.p50)/1000, (with.p99-without.p99)/1000
	r.sample("MeshConnect/"+name, n, p50, "p50-ms", p99, "p99-ms")
	r.result(meshConnectKey).add(check{got: p50, bar: 2},
		"%s: p50 %+.2f ms, p99 %+.2f ms (without the mesh %.2f and %.2f)",
		what, p50, p99, without.p50/1000, without.p99/1000)
	return nil
}
