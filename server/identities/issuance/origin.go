package issuance

import (
	"sync/atomic"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/server/calls/rpc"
)

// originOf returns the records that a workload's SVID is issued on.
func (s *Service) originOf(who rpc.Call, e *identity.Entry, sel []identity.Selector) origin.Workload {
	w := origin.Workload{Entry: e, Agent: who.Agent, Selectors: sel}
	if name := origin.Value(sel, "k8s:cluster"); name != "" {
		var ok bool
		if w.Cluster, ok = s.cfg.State.KubeCluster(name); !ok { // it was deleted just now
			w.Cluster = &identity.KubeCluster{Name: name}
		}
	}
	return w
}

// sharedTags computes the lasting tags once for a batch. Those of an agent's workload depend only on the records of
// the agent and the kube cluster. It is safe for concurrent use.
type sharedTags struct{ last atomic.Pointer[agentTags] }

type agentTags struct {
	agent   *identity.Agent
	cluster *identity.KubeCluster
	tags    []uint32
}

// of returns w.LastingTags(), which the caller must not change.
func (s *sharedTags) of(w origin.Workload) []uint32 {
	if w.Agent == nil {
		return w.LastingTags()
	}
	last := s.last.Load()
	if last == nil || last.agent != w.Agent || last.cluster != w.Cluster {
		last = &agentTags{agent: w.Agent, cluster: w.Cluster, tags: w.LastingTags()}
		s.last.Store(last)
	}
	return last.tags
}

// setOrigin has an X.509-SVID say what it is issued on.
func (s *Service) setOrigin(iss *identity.Issuance, w origin.Workload, tags *sharedTags) {
	iss.Tags = tags.of(w)
	iss.Basis = w.Basis()
	iss.Digests = s.cfg.Access.Credentials().Digests(iss.ID, w)
}

// mintedDigests asks for the caller's role again, because the ID may have gained its power since the interceptor did.
func (s *Service) mintedDigests(who rpc.Caller, id string) []byte {
	if digests := s.cfg.Access.Credentials().MintedDigests(id); len(digests) > 0 && s.cfg.Access.HasSecurity(who) {
		return digests
	}
	return nil
}
