package world

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
)

// TestPods is the real verifier, except that the test sets labels and ends pods.
type TestPods struct {
	*kube.Verifier
	tell     chan func(kube.Events)
	PodFacts *testFacts
}

// testFacts stands in for the API server's facts about every pod.
type testFacts struct {
	Mu       sync.Mutex
	known    []identity.Selector // nil: this member cannot tell by itself
	Asked    func() ([]identity.Selector, error)
	Interest map[string]identity.Interest
}

func (p TestPods) SetInterest(in map[string]identity.Interest) {
	p.PodFacts.Mu.Lock()
	defer p.PodFacts.Mu.Unlock()
	p.PodFacts.Interest = in
}

func (p TestPods) KnownFacts(string, string, string) ([]identity.Selector, bool) {
	p.PodFacts.Mu.Lock()
	defer p.PodFacts.Mu.Unlock()
	return p.PodFacts.known, p.PodFacts.known != nil
}

func (p TestPods) Facts(ctx context.Context, c *kube.Claims) ([]identity.Selector, error) {
	if known, ok := p.KnownFacts(c.Cluster, c.Namespace, c.PodUID); ok {
		return known, nil
	}
	p.PodFacts.Mu.Lock()
	defer p.PodFacts.Mu.Unlock()
	if p.PodFacts.Asked == nil {
		return nil, fmt.Errorf("%w: the API server at 10.0.0.1 is away", identity.ErrUnavailable)
	}
	return p.PodFacts.Asked()
}

// SetFacts sets the facts of all pods; none means unknown.
func (p TestPods) SetFacts(sel ...identity.Selector) {
	p.PodFacts.Mu.Lock()
	defer p.PodFacts.Mu.Unlock()
	p.PodFacts.known = sel
}

func (p TestPods) Run(ctx context.Context, tell kube.Events) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case f := <-p.tell:
			f(tell)
		}
	}
}

func (p TestPods) End(t *testing.T, cluster, podUID string) {
	t.Helper()
	p.tell <- func(tell kube.Events) { tell.Gone(cluster, podUID) }
}

func (p TestPods) Change(t *testing.T, cluster, namespace, podUID string) {
	t.Helper()
	p.tell <- func(tell kube.Events) { tell.Changed(cluster, namespace, podUID) }
}
