package directory

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
)

const (
	// inventoryWait is how long Inventories waits for the first lists of all clusters.
	inventoryWait = 2 * time.Second
	// The inventory of a cluster with more than freshPods pods is reused for inventoryAge, because making it takes an
	// issuance decision for each pod without a proxy.
	freshPods    = 1000
	inventoryAge = 30 * time.Second
)

// Inventory names the pods and Services of a kube cluster. Nobody changes it.
type Inventory struct {
	Cluster  string
	Pods     []Pod
	Services []string // CLUSTER/NAMESPACE/NAME
}

// Pod is an unfinished pod with the IDs that it is entitled to.
type Pod struct {
	Namespace, Name, Account, Node string
	IDs                            []string
	UID                            string
}

type inventoryCache struct {
	mu   sync.Mutex // taken before the view's
	last *Inventory
	at   time.Time
}

// Inventories lists the registered kube clusters, for package search. It starts to watch those that have a kubeconfig.
// gaps names the others, and what is out of date.
func (s *Service) Inventories(ctx context.Context) (all []*Inventory, gaps []string) {
	var views []*view
	for _, k := range s.cfg.State.KubeClusters() {
		if k.Kubeconfig == "" {
			gaps = append(gaps, fmt.Sprintf(
				"Kubernetes cluster %q has no kubeconfig, so its pods and Services are not known", k.Name))
			continue
		}
		if v := s.search(&k); v != nil {
			views = append(views, v)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, inventoryWait)
	defer cancel()
	for _, v := range views {
		_, missing := v.await(ctx)
		gaps = append(gaps, missing...)
		all = append(all, v.takeInventory())
	}
	return all, gaps
}

// search keeps the view of a cluster for idleTime, without making it the mesh's concern. It returns nil after Run.
func (s *Service) search(k *identity.KubeCluster) *view {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopped {
		return nil
	}
	_, known := s.views[k.Name]
	l := s.leaseOf(k)
	l.lastUsed, l.searched = time.Now(), l.searched || (!known && k.Name != s.cfg.MeshCluster)
	s.wake.Notify()
	return l.view
}

func (v *view) takeInventory() *Inventory {
	c := &v.inventory
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last != nil && time.Since(c.at) < inventoryAge {
		return c.last
	}
	out := &Inventory{Cluster: v.cluster}
	v.mu.RLock()
	complete := v.complete()
	for in, ns := range v.namespaces {
		for name := range ns.services {
			out.Services = append(out.Services, v.cluster+"/"+in+"/"+name)
		}
	}
	v.mu.RUnlock()
	for pods := range slices.Chunk(v.podsIn(scope{}), 256) { // see catchUp
		v.mu.RLock()
		for _, p := range pods {
			ids := p.ids
			if p.proxy == nil {
				ids, _, _ = v.expectedIDs(p)
			}
			out.Pods = append(out.Pods, Pod{p.namespace, p.name, p.account, p.node, ids, p.uid})
		}
		v.mu.RUnlock()
	}
	if c.last = nil; complete && len(out.Pods) > freshPods {
		c.last, c.at = out, time.Now()
	}
	return out
}
