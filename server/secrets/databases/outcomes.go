package databases

import (
	"errors"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/secrets/databases/internal/renewals"
)

// Renewals returns this member's record of failing requests for logins, for its checks and metrics.
func (s *Service) Renewals() *renewals.Tracker { return s.renewals }

// recordOutcome counts every error as a failure, except for the refusals that an operator has asked for. held is the
// workload's lease before the request, or nil.
func (s *Service) recordOutcome(database string, held *secret.Lease, err error) {
	switch {
	case errors.Is(err, errAtLimit):
	case errors.Is(err, errOutdated): // an agent replaces the login, and Extend records it for a Vault client
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrUnauthenticated):
	case errors.Is(err, identity.ErrExhausted) && held == nil: // a limit is not meant to stop a running workload
	default:
		s.renewals.Record(database, held, err)
	}
}
