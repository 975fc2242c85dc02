package kube

import (
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// podSet caches a cluster's pods.
type podSet struct {
	mu   sync.RWMutex
	live map[string]*facts // by UID; nil before the first list; a value is nil if only the UID is kept
	// ending says when the tokens of each terminating pod stop being valid. Its node may be lost and never confirm its
	// end.
	ending map[string]time.Time
	size   int
	fault  error
	fresh  freshness
	gone   *lru.Cache[string, struct{}]
}

func newPodSet(tombstones int) *podSet {
	gone, _ := lru.New[string, struct{}](max(tombstones, 1)) // fails for a size below 1 only
	return &podSet{gone: gone, ending: make(map[string]time.Time)}
}

// isGone reports whether the pod was deleted, has finished, or is overdue to terminate.
func (p *podSet) isGone(uid string, now time.Time) bool {
	if p.gone.Contains(uid) {
		return true
	}
	p.mu.RLock()
	defer p.mu.RUnlock()
	at, ok := p.ending[uid]
	return ok && !now.Before(at)
}

// endOf returns when the tokens of a terminating pod stop being valid: a minute after its grace period, which is the
// API server's own rule. ok is false if the pod is not terminating.
func endOf(m *metav1.PartialObjectMetadata) (at time.Time, ok bool) {
	if m.DeletionTimestamp == nil {
		return time.Time{}, false
	}
	return m.DeletionTimestamp.Add(endLeeway), true
}

// missingFromWatch reports whether the pods are being watched and this one is not among them.
func (p *podSet) missingFromWatch(uid string) bool {
	p.mu.RLock()
	defer p.mu.RUnlock()
	_, live := p.live[uid]
	return p.fresh.watching && !live
}

func (p *podSet) status() (watching bool, pods int, fault error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.fresh.watching, len(p.live), p.fault
}

// facts reports false if the pod's facts are unknown or stale.
func (p *podSet) facts(uid string, under *interest, now time.Time) (*facts, bool) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if f := p.live[uid]; f != nil && f.under == under && p.fresh.good(now) {
		return f, true
	}
	return nil, false
}

// ownedBy returns the UIDs of the pods that any of the ReplicaSets controls.
func (p *podSet) ownedBy(by map[string]struct{}) []string {
	p.mu.RLock()
	defer p.mu.RUnlock()
	var out []string
	for id, f := range p.live {
		if f == nil || f.owner.none() {
			continue
		}
		if _, ok := by[f.owner.uid.Value()]; ok {
			out = append(out, id)
		}
	}
	return out
}

// replace installs a complete list. It returns the UIDs of the pods that are gone, and of those whose facts changed.
func (p *podSet) replace(live map[string]*facts, ending map[string]time.Time, size int,
	now time.Time) (gone, changed []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for uid := range p.live {
		if _, ok := live[uid]; !ok {
			p.gone.Add(uid, struct{}{})
			gone = append(gone, uid)
		}
	}
	for uid, f := range live {
		if f != nil && !f.equal(p.live[uid]) {
			changed = append(changed, uid)
		}
	}
	// A UID comes back only when the cluster was restored from a backup.
	for _, uid := range p.gone.Keys() {
		if _, ok := live[uid]; ok {
			p.gone.Remove(uid)
		}
	}
	p.live, p.ending, p.size, p.fresh.lastContact = live, ending, size, now
	return gone, changed
}

// add stores a pod and reports whether its facts changed.
func (p *podSet) add(m *metav1.PartialObjectMetadata, f *facts) bool {
	uid := string(m.UID)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gone.Remove(uid)
	old, there := p.live[uid]
	if !there && len(p.live) >= maxPods { // a pod that is left out is looked up at the API server
		return false
	}
	if at, ok := endOf(m); ok {
		p.ending[uid] = at
	}
	if p.size += f.bytes() - old.bytes(); p.size > maxFactBytes {
		p.size -= f.bytes()
		f = nil
	}
	p.live[uid] = f
	return !f.equal(old)
}

func (p *podSet) remove(uid string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.size -= p.live[uid].bytes()
	delete(p.live, uid)
	delete(p.ending, uid)
	p.gone.Add(uid, struct{}{})
}

// setState reports whether the fault is a new one.
func (p *podSet) setState(watching bool, fault error, now time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	isNew := fault != nil && (p.fault == nil || p.fault.Error() != fault.Error())
	p.fresh.set(watching, now)
	p.fault = fault
	return isNew
}
