package push

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/rpc"
)

// BenchmarkEntryChange shows that the cost of a change does not grow with the workloads that it does not concern.
func BenchmarkEntryChange(b *testing.B) {
	for _, n := range []int{1_000, 10_000, 100_000} {
		b.Run(fmt.Sprintf("workloads=%d", n), func(b *testing.B) {
			var mu sync.Mutex
			e := &identity.Entry{ID: "e", Selectors: []identity.Selector{"k8s:ns:ns-7", "k8s:sa:sa-7"}, Revision: 1}
			h := hubWithoutState(func(sel []identity.Selector) ([]*identity.Entry, bool) {
				mu.Lock()
				defer mu.Unlock()
				if identity.Subset(e.Selectors, sel) {
					return []*identity.Entry{e}, true
				}
				return nil, true
			}, time.Now)
			var s *Session
			for i := range n {
				if i%1000 == 0 {
					s, _ = h.OpenSession(rpc.Caller{}, fmt.Sprintf("agent-%d", i/1000), "")
				}
				sel := identity.SortSelectors([]identity.Selector{
					"k8s:cluster:c1", identity.Selector(fmt.Sprintf("k8s:ns:ns-%d", i%1000)),
					identity.Selector(fmt.Sprintf("k8s:pod-uid:%d", i)),
					identity.Selector(fmt.Sprintf("k8s:sa:sa-%d", i)),
				})
				if err := h.setWatch(s, uint64(i), sel, nil); err != nil {
					b.Fatal(err)
				}
			}
			b.ResetTimer()
			for i := range b.N {
				mu.Lock()
				next := *e
				next.Revision = uint64(i + 2)
				old := e
				e = &next
				mu.Unlock()
				h.Apply([]identity.Change{{OldEntry: old, NewEntry: &next}})
			}
		})
	}
}

// The memory of one agent's workloads is bounded, and releasing a workload frees its share.
func TestHubBoundsAnAgent(t *testing.T) {
	h := hubWithoutState(func([]identity.Selector) ([]*identity.Entry, bool) { return nil, true }, time.Now)
	s, err := h.OpenSession(rpc.Caller{}, "a", "")
	if err != nil {
		t.Fatal(err)
	}
	long := func(i int) []identity.Selector {
		return []identity.Selector{identity.Selector(fmt.Sprintf("unix:path:/%06d/%s", i, strings.Repeat("x", 1<<20)))}
	}
	n := 0
	for ; ; n++ {
		if err = h.setWatch(s, uint64(n), long(n), nil); err != nil {
			break
		}
	}
	if !errors.Is(err, identity.ErrExhausted) || n == 0 || n > maxWeight>>20 {
		t.Fatalf("after %d MiB: %v", n, err)
	}
	if err := h.setWatch(s, 0, long(0), nil); err != nil { // instead of what it was
		t.Error(err)
	}
	h.unsetWatch(s, 1)
	if err := h.setWatch(s, uint64(n), long(n), nil); err != nil {
		t.Errorf("after one was given up: %v", err)
	}
	h.RemoveSession(s)
	if s.weight != 0 || len(h.postings) != 0 {
		t.Errorf("%d bytes, %d postings are left of a stream that ended", s.weight, len(h.postings))
	}
	// As many as may be, as they usually are.
	if s, err = h.OpenSession(rpc.Caller{}, "a", ""); err != nil {
		t.Fatal(err)
	}
	for i := range maxWatches {
		sel := []identity.Selector{
			"agent:id:spiffe://example.org/countersign/agent/kube/east/node-with-a-name-17", "agent:kind:kube",
			"agent:kube-cluster:east",
			"agent:kube-node:node-with-a-name-17", "k8s:cluster:east", "k8s:node-name:node-with-a-name-17",
			"k8s:ns:a-namespace-of-some-team",
			identity.Selector(fmt.Sprintf("k8s:pod-name:a-deployment-7c9f8d6b5-%05d", i)),
			identity.Selector(fmt.Sprintf("k8s:pod-uid:0a1b2c3d-0000-4000-8000-%012d", i)),
			"k8s:sa:the-service-account", "unix:gid:1000", "unix:path:/usr/local/bin/the-server", "unix:uid:1000",
		}
		if err := h.setWatch(s, uint64(i), sel, []held{{id: "ABCDEFGHIJKLMNOPQRSTUVWXYZ"}}); err != nil {
			t.Fatalf("workload %d: %v", i, err)
		}
	}
}

// hubWithoutState returns a hub whose member has no stored entries, Kubernetes clusters, policies or blocks.
func hubWithoutState(matching func([]identity.Selector) ([]*identity.Entry, bool), now func() time.Time) *hub {
	h := newHub(matching, now)
	h.grantable = func([]identity.Selector, []string) ([]*identity.Entry, bool) { return nil, false }
	h.policiesOf = func(string) ([]*secret.Policy, bool) { return nil, false }
	h.entry = func(string) (*identity.Entry, bool) { return nil, false }
	h.kubeClusters = func() []identity.KubeCluster { return nil }
	h.hasBlockedID = func([]identity.Selector) bool { return false }
	return h
}
