package server

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
)

// testPods is the real verifier, except that the test sets labels and ends pods.
type testPods struct {
	*kube.Verifier
	tell  chan func(kube.Events)
	facts *testFacts
}

// testFacts stands in for the API server's facts about every pod.
type testFacts struct {
	mu       sync.Mutex
	known    []identity.Selector // nil: this member cannot tell by itself
	asked    func() ([]identity.Selector, error)
	interest map[string]identity.Interest
}

func (p testPods) SetInterest(in map[string]identity.Interest) {
	p.facts.mu.Lock()
	defer p.facts.mu.Unlock()
	p.facts.interest = in
}

func (p testPods) KnownFacts(string, string, string) ([]identity.Selector, bool) {
	p.facts.mu.Lock()
	defer p.facts.mu.Unlock()
	return p.facts.known, p.facts.known != nil
}

func (p testPods) Facts(ctx context.Context, c *kube.Claims) ([]identity.Selector, error) {
	if known, ok := p.KnownFacts(c.Cluster, c.Namespace, c.PodUID); ok {
		return known, nil
	}
	p.facts.mu.Lock()
	defer p.facts.mu.Unlock()
	if p.facts.asked == nil {
		return nil, fmt.Errorf("%w: the API server at 10.0.0.1 is away", identity.ErrUnavailable)
	}
	return p.facts.asked()
}

// setFacts sets the facts of all pods; none means unknown.
func (p testPods) setFacts(sel ...identity.Selector) {
	p.facts.mu.Lock()
	defer p.facts.mu.Unlock()
	p.facts.known = sel
}

func (p testPods) Run(ctx context.Context, tell kube.Events) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case f := <-p.tell:
			f(tell)
		}
	}
}

func (p testPods) end(t *testing.T, cluster, podUID string) {
	t.Helper()
	p.tell <- func(tell kube.Events) { tell.Gone(cluster, podUID) }
}

func (p testPods) change(t *testing.T, cluster, namespace, podUID string) {
	t.Helper()
	p.tell <- func(tell kube.Events) { tell.Changed(cluster, namespace, podUID) }
}
