package server

import (
	"context"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/internal/refused"
)

// verifyInstance verifies the token of a cloud instance, and notes its owner in case the attestation fails later.
func (s *Server) verifyInstance(ctx context.Context, token []byte) (*identity.Provider, []identity.Selector, error) {
	p, selectors, err := s.providers.VerifyInstance(ctx, token)
	if err != nil {
		return nil, nil, err
	}
	if id, ok := node.InstanceAgent(s.cfg.TrustDomain, p.Preset, selectors); ok {
		refused.Identified(ctx, identity.Agent{ID: id.String(), Kind: p.Preset})
	}
	return p, selectors, nil
}
