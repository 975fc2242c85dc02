package issuance

import (
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn/origin"
	"countersign.io/countersign/server/rpc"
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

// setOrigin has an X.509-SVID say what it is issued on.
func (s *Service) setOrigin(iss *identity.Issuance, w origin.Workload) {
	iss.Tags = w.LastingTags()
	if iss.Basis = w.Basis(); s.powers != nil {
		iss.Digests = s.powers.Credentials().Digests(iss.ID, w)
	}
}

// mintedDigests asks for the caller's role again, because the ID may have gained its power since the interceptor did.
func (s *Service) mintedDigests(who rpc.Caller, id string) []byte {
	if s.powers == nil {
		return nil
	}
	if digests := s.powers.Credentials().MintedDigests(id); len(digests) > 0 && s.powers.HasSecurity(who) {
		return digests
	}
	return nil
}
