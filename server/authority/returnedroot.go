package authority

import (
	"bytes"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/internal/distrust"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/internal/finding"
)

// returnedRootWarning is how long a returned root is a warning. Agents do not report which roots they reject, so the
// finding cannot end with its cure, and becomes a notice instead.
const returnedRootWarning = 24 * time.Hour

// examineReturnedRoot reports that this cluster signs again below an upstream's root that it once left with a taint.
// The state does not record why an authority was tainted, so proxies may have been told that the root is stolen.
func examineReturnedRoot(x *checkup.Report, all []identity.Authority, belowCluster bool) {
	signers := slices.DeleteFunc(slices.Clone(all), func(a identity.Authority) bool {
		return a.Kind != identity.AuthorityX509 || a.State == identity.AuthorityPrepared
	})
	// Newest first. The first authority of a cluster has no activation time, and so comes last.
	slices.SortFunc(signers, func(a, b identity.Authority) int { return b.ActivatedAt.Compare(a.ActivatedAt) })
	i := slices.IndexFunc(signers, func(a identity.Authority) bool { return a.State == identity.AuthorityActive })
	if i < 0 {
		return
	}
	active := signers[i]
	returned, between := active.ActivatedAt, 0
	for _, a := range signers[i+1:] {
		if !bytes.Equal(a.Anchor(), active.Anchor()) {
			between++
			continue
		}
		if between == 0 || !distrust.Compromised(a) || a.RevokedAt.After(returned) {
			returned, between = a.ActivatedAt, 0
			continue
		}
		severity := checkup.Warning
		// A downstream cluster normally spares the root until its next rotation: see leftInHaste in package push.
		if (belowCluster && between == 1) || x.Now.Sub(returned) > returnedRootWarning {
			severity = checkup.Notice
		}
		finding.Add(x, severity, place.Authority(identity.AuthorityX509, active.ID),
			"the upstream has returned to an earlier root, for example after a restore. This cluster tainted and "+
				"revoked authority "+a.ID+" when it left that root, so its proxies may still treat the root as "+
				"stolen and reject all calls",
			"if the root was stolen, replace it in the upstream. Otherwise, if calls fail, stop each agent of this "+
				"cluster, delete mesh/revoked.json from its state_dir, start the agent, and restart its proxies. "+
				"This finding stays afterwards, so ignore it once calls work")
		return
	}
}
