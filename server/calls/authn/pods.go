package authn

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// pod trusts a pod that it has never heard of while its cluster's watch is down, as issuing does.
func (q *inquiry) pod() error {
	tag, ok := q.p.Origin.Pod()
	if !ok {
		return nil
	}
	clusters := q.clusters()
	if q.p.Origin.HasDigests() && slices.ContainsFunc(clusters, isUnwatched) { // its kubeconfig was taken away
		return nil
	}
	t := q.pods.last.Load()
	if t == nil || len(t.of[tag]) == 0 {
		t = q.pods.current(q.cfg)
	}
	for _, k := range clusters {
		for _, uid := range t.of[tag] {
			if q.p.Origin.IsPod(&k, uid) && q.cfg.Pods.PodRuns(k.Name, uid) {
				return nil
			}
		}
	}
	gone := q.lacks(ErrPodGone.Error())
	if len(t.of[tag]) > 0 {
		return fmt.Errorf("%w: the SVID of %s is no longer accepted, because %w", gone.as, q.p.ID, ErrPodGone)
	}
	if slices.ContainsFunc(clusters, func(k identity.KubeCluster) bool { return t.incomplete[k.Name] }) {
		return nil
	}
	gone.pod = true
	return gone
}

func isUnwatched(k identity.KubeCluster) bool { return k.Kubeconfig == "" }

// podIndex finds the pods that have a tag. An old table only names candidates, which are then judged as they are now.
type podIndex struct {
	filling sync.Mutex
	last    atomic.Pointer[podTable]
}

// podTable does not change once it is filled.
type podTable struct {
	of         origin.Tags     // UIDs
	incomplete map[string]bool // the kube clusters whose watch is down
	began      time.Time
	took       time.Duration
}

// current returns a table that is as new as this call. Callers that wait share the next one.
func (x *podIndex) current(cfg Config) *podTable {
	asked := time.Now()
	x.filling.Lock()
	defer x.filling.Unlock()
	if t := x.last.Load(); t != nil {
		if t.began.After(asked) {
			return t
		}
		// Whoever keeps showing the SVID of a forgotten pod gets a tenth of a core.
		time.Sleep(time.Until(t.began.Add(min(10*t.took, time.Second))))
	}
	t := &podTable{of: origin.Tags{}, incomplete: map[string]bool{}, began: time.Now()}
	for _, k := range cfg.State.KubeClusters() {
		if isUnwatched(k) {
			continue
		}
		uids, complete := cfg.Pods.KnownPods(k.Name)
		for _, uid := range uids {
			t.of.Add(origin.PodTag(&k, uid), uid)
		}
		t.incomplete[k.Name] = !complete
	}
	t.took = time.Since(t.began)
	x.last.Store(t)
	return t
}
