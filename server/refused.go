package server

import (
	"context"
	"time"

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

// connectedAgents is refused.Config.Connected. It has a context of its own, because that of an answer to another member
// forbids further questions. The limit leaves time for that answer.
func (s *Server) connectedAgents() func(agent string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	all := s.census.Take(ctx, identity.AuthorityX509, "")
	return func(agent string) bool { return len(all.Failed) > 0 || all.Parties[agent].Connected }
}
