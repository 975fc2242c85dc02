package access

import (
	"crypto/sha256"
	"fmt"

	"countersign.io/countersign/identity"
)

// providedIDPrefix starts the session names of identity providers' workloads. They count as pods without an agent. No
// kube cluster has a colon in its name.
const providedIDPrefix = podIDPrefix + "idp:"

// ProvidedID names the sessions of a provider's workload by its token, because many workloads can have the same claims.
func ProvidedID(provider, token string) string {
	sum := sha256.Sum256([]byte(token))
	return fmt.Sprintf("%s%s/%x", providedIDPrefix, provider, sum[:8])
}

// loose is identity.Entry.Loose, with what only the entry's identity provider can tell.
func (s *Service) loose(e *identity.Entry) string {
	if why := e.Loose(); why != "" {
		return why
	}
	return s.cfg.LooseForProvider(e)
}
