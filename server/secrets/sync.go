package secrets

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
)

// syncKind is the kind of caller in the audit records of ReadForSync. The caller's ID is the resource.
const syncKind = "resource"

// ReadForSync reads for a resource that copies a secret into Kubernetes, as the workload with these selectors. until is
// when the version or one of the identities expires, or zero. Every error but a decision against the read wraps
// identity.ErrUnavailable.
func (s *Service) ReadForSync(ctx context.Context, resource string, sel []identity.Selector,
	name, have string) (_ *secretv1.Secret, until time.Time, err error) {
	defer func() {
		switch api.Code(err) {
		case codes.OK, codes.PermissionDenied, codes.NotFound, codes.InvalidArgument:
		default:
			err = fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
		}
	}()
	if err := s.cfg.Ready(); err != nil {
		return nil, until, err
	}
	p := Principal{Selectors: sel, Who: audit.Who{Kind: syncKind, ID: resource}, revision: s.cfg.State.Revision()}
	identities := func() ([]string, time.Time, error) {
		// Nothing proves that a pod of the account runs, and whoever can read the copy is bound by no policy.
		if secret.Reserved(name) || s.guarded(name) {
			return nil, time.Time{}, fmt.Errorf("%w: this secret is protected, so it cannot be copied into a "+
				"Kubernetes Secret. Read %s from the pod's volume or socket. All secrets under %s, %s or a "+
				"--guarded policy are protected", identity.ErrDenied, name, secret.DatabasePrefix, secret.TransitPrefix)
		}
		return s.cfg.Issuer.Identities(sel, s.cfg.Now())
	}
	p.Still = func() ([]string, error) {
		ids, _, err := identities()
		return ids, err
	}
	if p.IDs, p.Until, err = identities(); err != nil {
		s.recordRefusal(ctx, &p, audit.ReadSecret, name, err)
		return nil, until, err
	}
	got, err := s.readForResource(ctx, p, name, secretcopy.ParseHave(have))
	if err != nil {
		return nil, until, err
	}
	if until = p.Until; got.ExpiresAt != nil && (until.IsZero() || got.ExpiresAt.AsTime().Before(until)) {
		until = got.ExpiresAt.AsTime()
	}
	return got, until, nil
}
