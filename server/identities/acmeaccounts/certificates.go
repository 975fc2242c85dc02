package acmeaccounts

import (
	"context"

	"countersign.io/countersign/server/authority/livesvids"
)

// Certificates returns, by SPIFFE ID, the certificate that each ACME client has fetched last, unless that has expired.
// It has a sentence about the members that did not answer.
func (s *Service) Certificates(ctx context.Context) (byID map[string][]livesvids.Holding, gaps []string) {
	accounts := s.cfg.Store.ACMEAccounts()
	if len(accounts) == 0 {
		return nil, nil
	}

	v := s.survey(ctx, "")
	byID = map[string][]livesvids.Holding{}
	for _, a := range accounts {
		for _, h := range v.latest(a.Name) {
			if v.now.Before(h.NotAfter) {
				byID[a.SPIFFEID] = append(byID[a.SPIFFEID], h)
			}
		}
	}
	return byID, v.warnings()
}
