package federations

import (
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/bundlesize"
)

// examineSizes warns before a partner's bundle outgrows its limit, or the room that the other bundles leave for it.
func examineSizes(x *checks.Report, all []identity.Federation, total int) {
	limit, free := bundlesize.Largest(), total
	for _, f := range all {
		free -= bundlesize.Share(&f)
	}
	for _, f := range all {
		if f.Bundle == nil {
			continue
		}
		size, room := bundlesize.Of(f.Bundle.X509, f.Bundle.JWT), limit
		room.Bytes = min(limit.Bytes, bundlesize.Share(&f)+free)
		if !size.Nears(room) {
			continue
		}
		todo := "ask the trust domain's operators to publish fewer keys"
		if !size.Nears(limit) {
			todo = "all federated bundles share one limit, so delete the federations that you no longer need, or " +
				todo
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Federation(f.TrustDomain),
			Problem: fmt.Sprintf("the trust domain's bundle is near its limit. It has %v, and may have %v. "+
				"If it grows beyond that, this cluster stops following its rotations", size, room),
			Remedy:  todo,
			Command: "countersign federation show " + f.TrustDomain,
		})
	}
}

// examineOwnBundle warns if a partner that runs Countersign may refuse the bundle, and so miss the next rotation. This
// cluster cannot tell which release a partner runs.
func examineOwnBundle(x *checks.Report, b *identity.Bundle) {
	size := bundlesize.Of(b.X509, b.JWT)
	if !size.Exceeds(bundlesize.Original()) {
		return
	}
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Cluster(),
		Problem: fmt.Sprintf("this cluster's bundle may be too large for federated trust domains that run "+
			"Countersign, which then keep an earlier bundle. It has %v. They accept %v, or from feature level 8 on %v",
			size, bundlesize.Original(), bundlesize.Largest()),
		Remedy: "unless all of them accept this size, revoke retired authorities or detach downstream clusters " +
			"before the next rotation",
		Command: "countersign bundle status",
	})
}
