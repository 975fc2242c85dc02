package providers

import (
	"context"
	"fmt"

	"countersign.io/countersign/identity"
)

// VerifyInstance is node.InstanceVerifier's VerifyToken.
func (s *Service) VerifyInstance(ctx context.Context, token []byte) (*identity.Provider, []identity.Selector, error) {
	unknown := fmt.Errorf("%w: the token is not from a registered identity provider. Register the cloud with "+
		"\"countersign idp add NAME --preset CLOUD --agents\"", identity.RefusedToken)
	_, selectors, _, err := s.verify(ctx, token) // admission refuses a banned agent, and names it in the audit log
	if err != nil {
		return nil, nil, err
	}
	name, since := identity.ProviderOf(selectors)
	p, ok := s.cfg.Store.Provider(name)
	if !ok || p.Since != since {
		return nil, nil, unknown
	}
	return p, selectors, nil
}
