package secrets

import (
	"cmp"
	"errors"
	"slices"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
)

// A workload keeps a secret while it has one of the IDs that may read it, as the member's last answer names them.
// Losing another ID can take no access away, so it causes no read. When the last of them goes, the agent asks again,
// and withdraws the secret on a refusal or without an answer.

// grant says to whom a member gave the secret.
type grant struct {
	readers  []string // the workload's IDs that may read it
	reader   string   // the one of them that the audit log names
	owner    string   // of a login: the ID that it was made for, and ends with
	lost     bool     // a follower has lost what lostIdentity asks for, and no member has answered since
	recorded bool     // a member has recorded a delivery of the secret that is still to be made
	// recordedOnce says that this record is for a caller that does not follow the secret.
	recordedOnce bool
}

// renewGrant notes a read that a member has allowed. Call it before the entry takes the answer's secret.
func (e *entry) renewGrant(c caller, a *secretv1.ReadSecretResponse) {
	g := &e.grant
	g.reader, g.readers = cmp.Or(a.Reader, c.ids[0]), a.Readers
	g.lost = false

	sameLogin := a.Unchanged && c.has(g.owner)
	if isLogin(e.name) && !sameLogin {
		g.owner = g.reader
	}
}

// lostIdentity reports whether the caller lacks the identity on which the value rests.
func (g *grant) lostIdentity(c caller) bool {
	return !slices.ContainsFunc(g.readers, c.has) || (g.owner != "" && !c.has(g.owner))
}

func (c caller) has(id string) bool { return slices.Contains(c.ids, id) }

// onlyLost reports whether a caller differs from what it was only by SVIDs that have ended.
func (c caller) onlyLost(was caller) bool {
	return len(c.svids) < len(was.svids) && !slices.ContainsFunc(c.svids, func(is identity.X509SVID) bool {
		return !slices.ContainsFunc(was.svids, func(old identity.X509SVID) bool {
			return sameEntry(old, is) && old.NotAfter.Equal(is.NotAfter)
		})
	})
}

func sameEntry(a, b identity.X509SVID) bool {
	return a.ID == b.ID && a.EntryID == b.EntryID && a.EntryRevision == b.EntryRevision
}

// noteLoss takes the IDs that a follower has lost, and reports whether that is a reason to ask again. It is one for a
// name without a value too, because a policy may have denied one of those IDs.
func (e *entry) noteLoss(c caller, ids []string) bool {
	if len(ids) == 0 {
		return false
	}

	e.reads.lostIDs = append(e.reads.lostIDs, ids...)
	if e.secret != nil && e.grant.lostIdentity(c) {
		e.grant.lost = true
	}
	return e.secret == nil || e.grant.lost
}

// predatesLoss reports whether a read that has ended with err began before a loss that concerns the entry.
func (e *entry) predatesLoss(err error) bool {
	return errors.Is(err, errOvertaken) || (e.grant.lost && len(e.reads.lostIDs) > 0)
}

// overtaken reports whether an answer allows the read only for IDs that the workload has lost since the read began.
func (e *entry) overtaken(a answer) bool {
	remains := func(id string) bool { return !slices.Contains(e.reads.lostIDs, id) }
	return a.refused == nil && !slices.ContainsFunc(a.Readers, remains)
}
