package server

import (
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/rollout"
)

// newHolders needs the services access, clock and partners.
func (s *Server) newHolders(m *missingParts) *rollout.List {
	c := &s.cfg
	l := demand(m, rollout.List{
		Settings: c.Authority.Holders, TrustDomain: c.TrustDomain.Name(), Agents: s.access.ActiveAgents,
		Entries: c.State, Records: c.State, Endpoints: map[string]string{}, PartnerFetchTime: s.partners.PublishAhead,
		Accounts: c.State.ACMEAccounts, Foreign: c.State.Foreign, StartedAt: s.clock.StartedAt,
		CompleteJoins: func(message string) string { return s.kubeJoin.CompleteJoins(message) },
		Databases:     func(fresh *identity.Authority) []rollout.Copy { return s.databases.RootCopies(fresh) },
		Providers:     c.State.Providers, KubeconfigRoots: kube.RootsOf,
	})
	for _, e := range c.Federation.Endpoints {
		l.Endpoints[e.Profile] = e.URL
	}
	return &l
}
