package directory

import (
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/mesh"
)

// This file has what "mesh status" needs to judge a namespace's calls to the outside.

// rolloutSlack is for the controller's and the kubelet's own delays, and for the nodes' clocks.
const rolloutSlack = 30 * time.Second

// rolledOutAt estimates when the pod that this one replaces has made its last call. A rolling update deletes the old
// pod once the new one is ready, and the old pod then has its grace period. A Job's pod replaces none.
func rolledOutAt(p *corev1.Pod, job bool) int64 {
	at := p.CreationTimestamp.Time
	if job {
		return at.Unix()
	}

	for i := range p.Status.Conditions {
		if c := &p.Status.Conditions[i]; c.Type == corev1.PodReady && c.LastTransitionTime.After(at) {
			at = c.LastTransitionTime.Time
		}
	}
	if grace := p.Spec.TerminationGracePeriodSeconds; grace != nil {
		at = at.Add(time.Duration(*grace) * time.Second)
	}
	return at.Add(rolloutSlack).Unix()
}

// egressDiffers reports whether the pods' proxies list different destinations, as in the middle of a rollout.
func egressDiffers(pods []*pod) bool {
	var first *mesh.Pod
	for _, p := range pods {
		switch {
		case p.proxy == nil:
		case first == nil:
			first = p.proxy
		case !slices.Equal(first.Outside, p.proxy.Outside), !slices.Equal(first.OutsideHosts, p.proxy.OutsideHosts),
			!slices.Equal(first.SkipOutbound, p.proxy.SkipOutbound):
			return true
		}
	}
	return false
}
