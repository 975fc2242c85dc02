package directory

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
)

// This file keeps answers in step with the replicated state and with the pods' facts.

// maxBacklog bounds the scopes that wait. Beyond it, everything is checked.
const maxBacklog = 4096

// scope is a part of a view that has to be checked again. At most one line is set; none means everything.
type scope struct {
	namespace   string // the IDs of its pods
	podUID      string
	node, agent string           // the record of an agent, and the IDs of its node's pods
	rulesTo     identity.Pattern // the rules of the Services that it covers
}

// backlog lets those who report changes go on at once. The view's goroutine works it off.
type backlog struct {
	wake retry.Signal

	mu     sync.Mutex
	scopes map[scope]struct{}
	expiry time.Time // of the first entry that gives a pod an ID; zero: none
}

func (b *backlog) add(s scope) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.scopes) >= maxBacklog {
		b.scopes, s = nil, scope{}
	}
	if b.scopes == nil {
		b.scopes = map[scope]struct{}{}
	}
	b.scopes[s] = struct{}{}
	b.wake.Notify()
}

func (b *backlog) expireAt(at time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.expiry.IsZero() || at.Before(b.expiry) {
		b.expiry = at
		b.wake.Notify()
	}
}

func (b *backlog) take(now time.Time) (scopes map[scope]struct{}, expiry time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	scopes, b.scopes = b.scopes, nil
	_, all := scopes[scope{}]
	if all || !b.expiry.IsZero() && !now.Before(b.expiry) {
		scopes, b.expiry = map[scope]struct{}{{}: {}}, time.Time{} // checking all pods finds the next expiry
	}
	return scopes, b.expiry
}

// apply notes what a change of the state can affect.
func (v *view) apply(c *identity.Change) {
	if c.Reset || c.Bundle || c.Level || c.KubeCluster == v.cluster {
		v.due.add(scope{})
		v.catalogs.changed.Notify()
	}
	for _, e := range []*identity.Entry{c.OldEntry, c.NewEntry} {
		if e != nil && len(e.FederatesWith) > 0 {
			v.catalogs.changed.Notify()
		}
		if s, ok := v.scopeOf(e); ok {
			v.due.add(s)
		}
	}
	for _, r := range []*identity.Intention{c.OldIntention, c.NewIntention} {
		outside := strings.TrimSuffix(mesh.Service{}.OutsideID(v.cfg.TrustDomain), "/")
		if r != nil && mesh.CountsOutside(r) && (r.To.Matches(outside) || mesh.IsOutside(string(r.To))) {
			v.due.add(scope{rulesTo: r.To})
		}
	}
	if a := c.Agent; a != nil && a.KubeCluster == v.cluster {
		v.due.add(scope{node: a.KubeNode, agent: a.ID})
	}
}

func (v *view) scopeOf(e *identity.Entry) (s scope, ok bool) {
	if e == nil {
		return s, false
	}
	if e.Powerful() { // it takes its ID away from all other entries
		return s, true
	}
	for _, x := range e.Selectors {
		switch {
		case !x.Proven(), x.OfProvider(), x.Name() == "k8s:cluster" && x.Value() != v.cluster:
			return s, false
		case x.Name() == "k8s:ns":
			s.namespace = x.Value()
		}
	}
	return s, true
}

// followState works off the backlog until ctx ends.
func (v *view) followState(ctx context.Context) {
	for {
		var expired <-chan time.Time
		if expiry := v.catchUp(); !expiry.IsZero() {
			expired = time.After(expiry.Sub(v.cfg.Now()))
		}
		select {
		case <-ctx.Done():
			return
		case <-v.due.wake:
		case <-expired:
		}
	}
}

func (v *view) catchUp() (expiry time.Time) {
	scopes, expiry := v.due.take(v.cfg.Now())
	for s := range scopes {
		if s == (scope{}) {
			v.loadAgents()
		} else if s.agent != "" {
			v.noteAgent(s.node, s.agent)
		}
		// The lock is released now and then, so that answers do not wait for all pods of a large cluster.
		for pods := range slices.Chunk(v.podsIn(s), 256) {
			v.mu.Lock()
			for _, p := range pods {
				if v.byUID[p.uid] == p && v.entitle(p) {
					v.wakePod(p)
				}
			}
			v.mu.Unlock()
		}
		if s == (scope{}) || s.rulesTo != "" {
			v.wakeRules(s.rulesTo)
		}
	}
	return expiry
}

func (v *view) loadAgents() {
	agents := map[string][]string{}
	for after, more := "", true; more; more = after != "" {
		var page []*identity.Agent
		page, after = v.cfg.State.Agents(after, 1000)
		for _, a := range page {
			if a.KubeCluster == v.cluster {
				agents[a.KubeNode] = append(agents[a.KubeNode], a.ID)
			}
		}
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	v.agents = agents
}

func (v *view) noteAgent(node, id string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	removeOne(v.agents, node, id)
	if _, ok := v.cfg.State.Agent(id); ok {
		v.agents[node] = append(v.agents[node], id)
	}
}

func (v *view) podsIn(s scope) (pods []*pod) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	switch {
	case s.rulesTo != "":
	case s.podUID != "":
		if p := v.byUID[s.podUID]; p != nil {
			pods = append(pods, p)
		}
	case s.namespace != "":
		if ns := v.namespaces[s.namespace]; ns != nil {
			pods = slices.Collect(maps.Values(ns.pods))
		}
	default:
		for _, p := range v.byUID {
			if s.node == "" || s.node == p.node {
				pods = append(pods, p)
			}
		}
	}
	return pods
}

// wakeRules wakes the answers that can carry a rule with this destination, or any rule if it is empty.
func (v *view) wakeRules(to identity.Pattern) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, ns := range v.namespaces {
		for _, s := range ns.services {
			if to == "" || to.Matches(s.OutsideID(v.cfg.TrustDomain)) {
				v.wakeWithPods(s)
			}
		}
	}
}

// entitle sets the IDs of a pod with a proxy, and reports whether they changed. While its facts are unknown, as after
// the first entry for a new label, the pod keeps its SVIDs and so its IDs.
func (v *view) entitle(p *pod) (changed bool) {
	if p.proxy == nil {
		return false
	}
	ids, until, decided := v.expectedIDs(p)
	if !until.IsZero() {
		v.due.expireAt(until)
	}
	if !decided || p.decided && slices.Equal(ids, p.ids) {
		return false
	}
	p.ids, p.decided = ids, true
	return true
}

// expectedIDs asks issuance with the selectors of the pod's token, and those of each agent that may serve its node. An
// agent asserts nothing about the callers of a volume.
func (v *view) expectedIDs(p *pod) (ids []string, until time.Time, decided bool) {
	if p.node == "" {
		return nil, until, false
	}
	var agents [][]identity.Selector
	for _, id := range v.agents[p.node] {
		if a, ok := v.cfg.State.Agent(id); ok && !a.Banned {
			agents = append(agents, a.Selectors)
		}
	}
	if len(agents) == 0 { // what any agent of the node will have
		agents = append(agents, []identity.Selector{
			identity.Selector("agent:kube-cluster:" + v.cluster), identity.Selector("agent:kube-node:" + p.node),
		})
	}
	claims := kube.Claims{
		Cluster: v.cluster, Namespace: p.namespace, ServiceAccount: p.account, PodName: p.name, PodUID: p.uid,
		NodeName: p.node,
	}
	for _, agent := range agents {
		some, end, decided := v.cfg.Issuer.ExpectedIDs(identity.SortSelectors(append(claims.Selectors(), agent...)))
		if !decided {
			return nil, until, false
		}
		if ids = append(ids, some...); until.IsZero() || !end.IsZero() && end.Before(until) {
			until = end
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids), until, true
}
