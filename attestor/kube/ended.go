package kube

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"countersign.io/countersign/identity"
)

// Presence is what the watch of a cluster's pods knows about one pod.
type Presence int

const (
	// NotMissed is for a pod that the watch has, and for any pod while no watch is running.
	NotMissed Presence = iota
	// Missing is for a pod that a running watch lacks. It is very new or has ended unseen, and Ended tells which.
	Missing
	// Gone is for a pod that the watch saw end.
	Gone
)

// Presence asks only the watch, and does not block.
func (v *Verifier) Presence(cluster, podUID string) Presence {
	switch p := v.podsOf(cluster); {
	case p == nil:
		return NotMissed
	case p.isGone(podUID, v.cfg.Now()):
		return Gone
	case p.missingFromWatch(podUID):
		return Missing
	}
	return NotMissed
}

// Ended reports whether the pod of earlier claims is gone or has finished. It is for a caller that may have missed
// Events.Gone, and asks the API server if the watch does not know the pod. A cluster without a kubeconfig cannot tell,
// so its pods never end. After an error the answer is not known.
func (v *Verifier) Ended(ctx context.Context, claims *Claims) (bool, error) {
	for _, c := range v.clusters.Load().all {
		if c.Name != claims.Cluster || c.api == nil {
			continue
		}
		if c.checkGone(claims) != nil {
			return true, nil
		}
		if watching, _, _ := c.api.pods.status(); watching && !c.api.pods.missingFromWatch(claims.PodUID) {
			return false, nil
		}
		// The names may come from an agent's report, and they go into the request's path and field selector.
		if !isDNSLabel(claims.Namespace) || !isDNSName(claims.PodName) {
			return false, fmt.Errorf("%w: %s is not the namespace and name of a pod",
				identity.ErrInvalid, short(claims.Namespace+"/"+claims.PodName))
		}
		exists, err := c.api.podExists(ctx, claims.Namespace, claims.PodName, claims.PodUID)
		return err == nil && !exists, err
	}
	return false, nil
}

// KnownPods returns the UIDs of a cluster's pods that run or have lately ended, and whether all that run are there.
func (v *Verifier) KnownPods(cluster string) (uids []string, complete bool) {
	p := v.podsOf(cluster)
	if p == nil {
		return nil, false
	}
	p.mu.RLock()
	defer p.mu.RUnlock()
	return slices.AppendSeq(p.gone.Keys(), maps.Keys(p.live)), p.fresh.watching && len(p.live) < maxPods
}

// PodRuns reports whether the watch has seen the pod, and not its end. A watch that has not listed the pods yet, as
// after a change of the kubeconfig, takes none for ended.
func (v *Verifier) PodRuns(cluster, uid string) bool {
	p := v.podsOf(cluster)
	if p == nil || p.isGone(uid, v.cfg.Now()) {
		return false
	}
	p.mu.RLock()
	defer p.mu.RUnlock()
	_, live := p.live[uid]
	return live || p.live == nil
}

func (v *Verifier) podsOf(cluster string) *podSet {
	for _, c := range v.clusters.Load().all {
		if c.Name == cluster && c.api != nil {
			return c.api.pods
		}
	}
	return nil
}
