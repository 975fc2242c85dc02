package server

import (
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/internal/joined"
)

// keyComparer is the part of *kube.Verifier that joining needs beyond Pods, which is released.
type keyComparer interface {
	SameKeys(*identity.KubeCluster) string
}

var _ keyComparer = (*kube.Verifier)(nil)

// makeJoined leaves s.joined nil if the State or the Pods cannot serve it.
func (s *Server) makeJoined() {
	c := &s.cfg
	state, stores := c.State.(joined.State)
	pods, compares := c.Pods.(keyComparer)
	if stores && compares {
		s.joined = joined.New(joined.Config{
			Self: c.Self, State: state, Seal: c.Sealing.Seal, Open: c.Sealing.Open, Record: s.rpc.Record,
			SameKeys: pods.SameKeys,
		})
	}
}
