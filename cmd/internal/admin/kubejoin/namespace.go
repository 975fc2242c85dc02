package kubejoin

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
)

// readNamespace returns the agents' namespace. It has no name if there is none.
func (c *Cluster) readNamespace(ctx context.Context) (*corev1.Namespace, error) {
	var ns corev1.Namespace
	err := c.read(ctx, &ns, "get", "namespace", c.Namespace, "--ignore-not-found", "--output=json")
	return &ns, err
}

// awaitNamespace is readNamespace after a wait for its deletion, if that has begun. The deletion may never end, as
// while any aggregated API of the cluster is down.
func (c *Cluster) awaitNamespace(ctx context.Context) (*corev1.Namespace, error) {
	ns, err := c.readNamespace(ctx)
	if err != nil || !isTerminating(ns) {
		return ns, err
	}
	if _, err := c.run(ctx, nil, "wait", "--for=delete", "namespace/"+c.Namespace, "--timeout=1m"); err == nil {
		return &corev1.Namespace{}, nil
	}
	return c.readNamespace(ctx)
}

func isTerminating(ns *corev1.Namespace) bool { return ns.Status.Phase == corev1.NamespaceTerminating }

// describeTerminating adds the first reason that Kubernetes gives.
func describeTerminating(ns *corev1.Namespace) string {
	text := "the namespace " + ns.Name + ", which Kubernetes is still deleting"
	for _, condition := range ns.Status.Conditions {
		if condition.Status == corev1.ConditionTrue {
			return fmt.Sprintf("%s (%.300q)", text, condition.Message)
		}
	}
	return text
}
