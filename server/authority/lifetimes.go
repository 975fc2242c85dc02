package authority

import (
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

// ShortenedLifetimes returns a warning for each lifetime that an entry asks for, and that would outlast the active
// authority. The texts name a fixed time, so that they stay the same in the status of a Kubernetes resource.
func (s *Service) ShortenedLifetimes(e *identity.Entry) (warnings []string) {
	for _, asked := range []struct {
		kind  identity.AuthorityKind
		svids string
		ttl   time.Duration
	}{
		{identity.AuthorityX509, "X.509-SVIDs", e.X509TTL},
		{identity.AuthorityJWT, "JWT-SVIDs", e.JWTTTL},
	} {
		if asked.ttl == 0 {
			continue
		}
		active, ok := s.findAuthority(asked.kind, "", identity.AuthorityActive)
		if !ok || !s.cfg.Now().Add(asked.ttl).After(active.NotAfter) {
			continue
		}

		warnings = append(warnings, fmt.Sprintf("this entry's %s last less than %s for now, because the authority "+
			"expires at %s and no SVID can outlast it. The setting ca.ttl, or an upstream CA, decides how long an "+
			"authority lasts", asked.svids, typed.Format(asked.ttl), active.NotAfter.UTC().Format(time.RFC3339)))
	}
	return warnings
}
