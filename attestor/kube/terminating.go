package kube

import (
	"context"
	"fmt"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/identity"
)

// VerifyTerminating returns the claims of a pod that the watch sees terminating, until its grace period ends. The
// kubelet makes no more tokens for such a pod (kubernetes#116481). The caller must have authenticated the agent, and
// the pod must run on that agent's node.
//
// The agent names the pod as identity.Evidence.Pod does. If it does not, the pod is that of the expired token, which
// must pass every check of Verify that needs no valid time. There are no claims and no error if the pod is not known to
// be terminating or gone.
func (v *Verifier) VerifyTerminating(ctx context.Context, agent *identity.Agent, pod string,
	expired []byte) (*Claims, error) {
	pods := v.podsOf(agent.KubeCluster)
	if pods == nil || agent.KubeNode == "" {
		return nil, nil
	}
	named, err := v.namedPod(ctx, agent, pod, expired)
	if err != nil || named == nil {
		return nil, err
	}
	until, terminating, watching := pods.graceOf(named.PodUID)
	switch {
	case !terminating && pods.isGone(named.PodUID, v.cfg.Now()):
		return nil, errGone(named) // or its agent would wait for a token that never comes
	case !terminating:
		return nil, nil
	case !v.cfg.Now().Before(until):
		return nil, refused(podGone, "the grace period of pod %s/%s (UID %s) has ended",
			named.Namespace, named.PodName, named.PodUID)
	case !watching:
		return nil, fmt.Errorf("%w: this member cannot watch the pods of Kubernetes cluster %q now, so it cannot "+
			"verify a terminating pod",
			errUnreachable, named.Cluster)
	}
	claims, err := v.lookUpTerminating(ctx, named, agent.KubeNode)
	if err != nil {
		return nil, err
	}
	if claims.NodeName != agent.KubeNode {
		return nil, fmt.Errorf("%w: pod %s/%s does not run on node %q",
			identity.RefusedWrongNode, named.Namespace, named.PodName, agent.KubeNode)
	}
	claims.ExpiresAt = until
	return &claims, nil
}

// namedPod returns the cluster, namespace, name and UID of the pod that an agent asks for. It returns nil for a token
// that does not show which pod of this cluster it was made for.
func (v *Verifier) namedPod(ctx context.Context, agent *identity.Agent, pod string, expired []byte) (*Claims, error) {
	cluster := agent.KubeCluster
	if pod != "" {
		parts := strings.SplitN(pod, "/", 3)
		if len(parts) != 3 || !isDNSLabel(parts[0]) || !isDNSName(parts[1]) || !isUID(parts[2]) {
			return nil, fmt.Errorf("%w: invalid pod reference %s (expected NAMESPACE/NAME/UID)",
				identity.ErrInvalid, short(pod))
		}
		return &Claims{Cluster: cluster, Namespace: parts[0], PodName: parts[1], PodUID: parts[2]}, nil
	}
	t, err := v.read(expired)
	if err != nil {
		return nil, err
	}
	t.shown = Shown{Agent: agent}
	if claims, err := v.prove(ctx, t, false); err == nil && claims.Cluster == cluster {
		return claims, nil
	}
	return nil, nil
}

// lookUpTerminating asks the API server for the pod's service account and node, which the watch does not have. They
// never change, so each pod costs one request. After a failure, the node that asked has to wait. acceptRecreated uses
// it for running pods too.
func (v *Verifier) lookUpTerminating(ctx context.Context, named *Claims, node string) (Claims, error) {
	key := containerKey{cluster: named.Cluster, podUID: named.PodUID}
	if claims, ok := v.terminating.Get(key); ok {
		return claims, nil
	}
	byNode := containerKey{cluster: named.Cluster, podUID: named.PodUID, id: "node " + node}
	a, err := v.apiOf(named.Cluster)
	if err != nil {
		return Claims{}, err
	}
	if at, ok := v.misses.Get(byNode); a == nil || ok && v.cfg.Now().Sub(at).Abs() < lookupPause {
		return Claims{}, fmt.Errorf("%w: pod %s/%s cannot be looked up in the Kubernetes API now. Try again",
			identity.ErrUnavailable, named.Namespace, named.PodName)
	}
	pod, err := a.wholePod(ctx, named)
	if err == nil {
		// A node may create a static pod in any namespace, and no token is ever made for one.
		if _, static := pod.Annotations[corev1.MirrorPodAnnotationKey]; static || pod.Spec.ServiceAccountName == "" {
			err = fmt.Errorf("%w: pod %s/%s is a static pod or has no service account, so it cannot get an identity",
				identity.ErrUnauthenticated, pod.Namespace, pod.Name)
		}
	}
	if err != nil {
		v.misses.Add(byNode, v.cfg.Now())
		return Claims{}, err
	}
	claims := Claims{
		Cluster: named.Cluster, Namespace: named.Namespace, PodName: named.PodName, PodUID: named.PodUID,
		ServiceAccount: pod.Spec.ServiceAccountName, NodeName: pod.Spec.NodeName,
	}
	v.terminating.Add(key, claims)
	return claims, nil
}

// graceOf returns the deletionTimestamp of a terminating pod, and whether the watch is running.
func (p *podSet) graceOf(uid string) (until time.Time, terminating, watching bool) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	end, terminating := p.ending[uid]
	return end.Add(-endLeeway), terminating, p.fresh.watching
}
