package kubejoin

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
)

// waitInterval is how often the members are asked. The admin API has no watch for agents.
const waitInterval = time.Second

// AwaitAgent waits until an agent of this join is connected, and otherwise returns a warning with the likely cause.
// connected returns the nodes whose agents are connected to a member.
func (c *Cluster) AwaitAgent(ctx context.Context, p *Plan, limit time.Duration,
	connected func(context.Context) ([]string, error)) (warning string) {
	end := time.Now().Add(limit)
	for {
		nodes, err := connected(ctx)
		arrived := len(nodes) > 0
		if arrived && p.hadAgents { // those of the last join stay connected, however wrong this one is
			var r rollout
			r, err = c.readRollout(ctx)
			arrived = err == nil && r.isConnected(nodes)
		}
		if arrived {
			return ""
		}
		if left := time.Until(end); left > 0 && retry.Sleep(ctx, min(left, waitInterval)) {
			continue
		}
		if err != nil {
			return fmt.Sprintf("cannot check whether an agent has connected (%v). To check later, run: `countersign "+
				"kube list`", err)
		}
		return c.explainAbsence(ctx, p, limit, len(nodes) > 0)
	}
}

func (c *Cluster) explainAbsence(ctx context.Context, p *Plan, waited time.Duration, oldOnes bool) string {
	what := fmt.Sprintf("no agent has connected within %v, so the cluster's pods get no identities yet", waited)
	if oldOnes {
		what = fmt.Sprintf("no agent with the new settings has connected within %v, and the old agents keep running",
			waited)
	}
	kubectl := "kubectl --context " + shellword.Quote(c.Context) + " -n " + c.Namespace
	r, err := c.readRollout(ctx)
	if err != nil {
		return fmt.Sprintf("%s. The status of the agent pods cannot be read: %v", what, err)
	}
	return fmt.Sprintf("%s. %s. To see when an agent connects, run: `countersign kube list`",
		what, r.likelyCause(kubectl, p.servers))
}

// rollout is the agents' DaemonSet, and its pods that have the present template.
type rollout struct {
	set  appsv1.DaemonSet
	pods []corev1.Pod
}

func (c *Cluster) readRollout(ctx context.Context) (r rollout, _ error) {
	if err := c.read(ctx, &r.set, "get", "daemonset", agents, "--output=json"); err != nil {
		return r, err
	}
	var list corev1.PodList
	generation := r.set.Annotations[appsv1.DeprecatedTemplateGeneration]
	err := c.read(ctx, &list, "get", "pods", "--output=json",
		"--selector=app.kubernetes.io/name="+agents+",pod-template-generation="+generation)
	r.pods = list.Items
	return r, err
}

func (r *rollout) isConnected(nodes []string) bool {
	isReady := func(c corev1.PodCondition) bool { return c.Type == corev1.PodReady && c.Status == corev1.ConditionTrue }
	return slices.ContainsFunc(r.pods, func(p corev1.Pod) bool {
		return slices.Contains(nodes, p.Spec.NodeName) && slices.ContainsFunc(p.Status.Conditions, isReady)
	})
}

// likelyCause looks for the first step that the agents have not got past.
func (r *rollout) likelyCause(kubectl string, servers []string) string {
	reach := "nodes must reach the members at " + strings.Join(servers, ", ") + " (--server)"
	if slices.ContainsFunc(servers, isLoopback) {
		reach += ", but a loopback address leads only to the node itself"
	}
	logs := "To see the agents' logs, run: `" + kubectl + " logs daemonset/" + agents + "`"
	switch {
	case len(r.pods) == 0 && r.set.Status.DesiredNumberScheduled == 0:
		return "No node is eligible to run an agent. Check that the cluster has Linux nodes that match " +
			"agent.nodeSelector and agent.tolerations. The " + reach
	case len(r.pods) == 0:
		return "The agent pods were not created, possibly because of Pod Security or a quota. To see why, run: `" +
			kubectl + " describe daemonset " + agents + "`"
	}
	for _, p := range r.pods {
		if p.Status.Phase == corev1.PodRunning && !slices.ContainsFunc(p.Status.ContainerStatuses, isWaiting) {
			return "The agents are running, so the likely cause is a firewall, a wrong address or a load balancer " +
				"that terminates TLS. The " + reach + ". " + logs
		}
	}
	p := &r.pods[0]
	for _, s := range slices.Concat(p.Status.InitContainerStatuses, p.Status.ContainerStatuses) {
		switch {
		case !isWaiting(s):
		case strings.Contains(s.State.Waiting.Reason, "Image"):
			return fmt.Sprintf("The image %s cannot be pulled (%s). Check the values image.registry, image.tag and "+
				"image.pullSecrets", s.Image, s.State.Waiting.Reason)
		case s.State.Waiting.Reason == "CrashLoopBackOff":
			return "The agents keep exiting after they start. The " + reach + ". " + logs
		}
	}
	return "The agent pods have not started yet, and may only need more time. For details, run: `" + kubectl + " " +
		"describe pod " + p.Name + "`"
}

func isWaiting(s corev1.ContainerStatus) bool { return s.State.Waiting != nil }

func isLoopback(server string) bool {
	host, _, _ := net.SplitHostPort(server) // the chart has checked it
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}
