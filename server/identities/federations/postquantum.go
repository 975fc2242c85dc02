package federations

import (
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/bundlesize"
)

// fit returns what the cluster can store of the bundle of td, and a warning for each kind of key that it ignores.
func (s *Service) fit(td string, b *identity.Bundle) (_ identity.FederatedBundle, warnings []string) {
	if n := len(b.Ignored); n == 1 {
		warnings = append(warnings, b.Ignored[0])
	} else if n > 1 {
		warnings = append(warnings, fmt.Sprintf("%d keys are ignored. For example, %s", n, b.Ignored[0]))
	}

	limit, level := bundlesize.Largest(), s.cfg.State.Level()
	free := bundlesize.TotalBeside(s.cfg.State.Authorities())
	for _, other := range s.cfg.State.Federations() {
		if other.TrustDomain != td {
			free -= bundlesize.Share(&other)
		}
	}
	limit.Bytes = max(0, min(limit.Bytes, free))
	excess := bundlesize.Excess(b, s.cfg.State.Federated(td), level, limit)
	if len(excess) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s ignored, because %s",
			prose.Count(len(excess), "ML-DSA key is", "ML-DSA keys are"), bundlesize.WhyExcess(level, limit)))
	}

	b = b.Without(excess)
	return identity.FederatedBundle{
		Sequence: b.Sequence, RefreshHint: b.RefreshHint, X509: b.X509, JWT: b.JWT,
	}, warnings
}

// sameLiveKeys reports whether a partner still publishes the stored keys. It ignores expired roots, which a fetch
// drops, and further ML-DSA keys, which an earlier fetch may have left out.
func sameLiveKeys(stored identity.FederatedBundle, published *identity.Bundle, now time.Time) bool {
	had := stored.Bundle(published.TrustDomain).PostQuantumKeys()
	published = published.Without(slices.DeleteFunc(published.PostQuantumKeys(),
		func(digest string) bool { return slices.Contains(had, digest) }))

	next := identity.FederatedBundle{JWT: published.JWT}
	stored.X509, _, _ = identity.LiveRoots(stored.X509, now)
	next.X509, _, _ = identity.LiveRoots(published.X509, now)
	return stored.SameKeys(&next)
}

// examineHeldBack reports the ML-DSA keys that stay out of JSON. Few programs read roots from a bundle map, but most
// verify tokens with a JWKS, so only a JWT key is worth a warning.
func examineHeldBack(x *checks.Report, b *identity.Bundle) {
	if len(b.HeldBack) == 0 {
		return
	}
	severity := checks.Notice
	if len(b.ForJSON().JWT) < len(b.JWT) {
		severity = checks.Warning
	}
	x.Put(finding.Finding{
		Severity: severity,
		Subject:  place.Federation(b.TrustDomain.Name()),
		Problem: fmt.Sprintf("this cluster holds %s back from JWKS and bundle maps, so programs that read "+
			"those cannot verify SVIDs that are signed with ML-DSA",
			prose.Count(len(b.HeldBack), "ML-DSA key", "ML-DSA keys")),
		Remedy: "first make sure that every such program accepts ML-DSA keys, because Vault and go-spiffe before " +
			"2.10 reject a whole set that has one (docs/reference/federation.md). Then publish the keys",
		Command: "countersign federation update " + shellword.Quote(b.TrustDomain.Name()) + " --publish-ml-dsa",
	})
}
