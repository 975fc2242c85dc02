package api

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"sync/atomic"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/state/featurelevel"
)

// Levels caches which features all members support. That is safe because a cluster's level only goes up.
type Levels struct{ known atomic.Uint32 }

// CheckEntry refuses an entry while a member may run a release that does not know one of its fields. That member would
// silently ignore the field: pods would lose the very ID that they should keep, or get SVIDs without their names.
func (l *Levels) CheckEntry(ctx context.Context, c adminv1.AdminClient, e *adminv1.Entry) error {
	what, need := "", uint32(featurelevel.EntryFields)
	switch {
	case len(e.JwtClaims) > 0 || e.JwtUnique:
		what, need = "an entry with JWT claims or unique JWTs", featurelevel.JWTOptions
	case e.KeepDefault != "":
		what = "an entry that keeps the default ID"
	case e.CommonName != "" || len(e.IpAddresses) > 0 || e.AllowChosenNames:
		what = "an entry with a common name or IP addresses"
	default:
		return nil
	}
	if l.known.Load() >= need {
		return nil
	}
	st, err := c.ClusterStatus(ctx, &adminv1.Empty{})
	if err != nil {
		return fmt.Errorf("cannot check whether all members support %s: %w", what, FromStatus(err))
	}
	if st.Level < need {
		return fmt.Errorf("%w: %s cannot be stored until all members are upgraded to this version. To see their "+
			"versions, run: `countersign cluster status`", identity.ErrPrecondition, what)
	}
	l.known.Store(st.Level)
	return nil
}

// CheckMinted refuses a certificate that lacks the common name or the IP addresses that were asked for. A member of the
// previous release ignores those fields.
func CheckMinted(req *adminv1.MintX509Request, res *adminv1.MintX509Response) error {
	if len(res.Chain) == 0 {
		return errors.New("the member's response contains no certificate")
	}
	leaf, err := x509.ParseCertificate(res.Chain[0])
	if err != nil {
		return fmt.Errorf("parsing the minted certificate: %w", err)
	}
	if leaf.Subject.CommonName != req.CommonName || len(req.IpAddresses) > 0 && len(leaf.IPAddresses) == 0 {
		return fmt.Errorf("%w: the minted certificate lacks the requested common name or IP addresses, which older "+
			"members do not support. Connect to an upgraded member. To see the versions, run: `countersign cluster "+
			"status`", identity.ErrPrecondition)
	}
	return nil
}
