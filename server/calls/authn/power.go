package authn

import (
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
)

// Power is an admin role, or the right to be a downstream CA. An entry gives it only to the SVIDs that carry the
// entry's power digest. A member writes that into an SVID that it issues under the entry, or mints for an admin with
// the role security. So no SVID gains power later, whatever any clock says and whichever member was behind.
//
// Before level 5, power went by the SVID's ID and time of issue. That rule still holds where both the SVID and the
// entry's power are from that time.

// empowers reports whether an entry with the SVID's ID gives it the entry's power.
func (q *inquiry) empowers(e *identity.Entry) bool {
	switch {
	case e.Expired(q.now):
		return false
	case q.p.Origin.HasDigests():
		return q.p.Origin.Has(origin.PowerDigest(e))
	}
	return e.PowerGeneration == 0 && e.Empowers(q.p.Issued.Add(identity.Backdate))
}

func (q *inquiry) power() error {
	if q.door.isDownstream() {
		return q.downstream()
	}
	if q.Binding != nil {
		for _, b := range q.bindings {
			q.grant(b.Power(), b.Since)
		}
		if !q.hasRole() {
			return q.scopeEnded()
		}
		return nil
	}
	entries := q.cfg.State.AdminEntries(q.p.ID.String())
	q.Role = q.cfg.AdminRoles[q.p.ID]
	for _, e := range entries {
		if q.empowers(e) {
			q.grant(e.Power(), e.PowerGeneration)
		}
	}
	// Members can differ in admin.ids, so one of them may have signed an order for an ID that another lists.
	if q.p.Origin.IsACME() {
		return fmt.Errorf("%w: the certificate of %s was issued through ACME, so it cannot be used for admin access",
			identity.RefusedNoRole, q.p.ID)
	}
	if q.hasRole() {
		return nil
	}
	if q.endedScope != "" {
		return q.scopeEnded()
	}
	return q.powerless(identity.RefusedNoRole, entries, "an admin", fmt.Sprintf(
		"%s is not an admin. Give it a role with \"countersign entry create --admin-role ... --id %[1]s\", or list "+
			"it in this member's admin.ids", q.p.ID))
}

func (q *inquiry) downstream() error {
	entries := q.cfg.State.DownstreamEntries(q.p.ID.String())
	if q.p.Origin.IsACME() {
		return fmt.Errorf("%w: a certificate issued through ACME cannot be used to request a downstream CA. Use an "+
			"SVID from a downstream entry", identity.ErrDenied)
	}
	if i := slices.IndexFunc(entries, q.empowers); i >= 0 {
		q.Downstream = entries[i]
		return nil
	}
	return q.powerless(identity.ErrDenied, entries, "the ID of a downstream cluster", fmt.Sprintf(
		"no entry marks %s as downstream. Give the downstream cluster a SPIFFE ID that no other workload uses. In "+
			"the upstream cluster, run: `countersign entry create --downstream --id NEW_ID -s agent:id:AGENT -s "+
			"unix:user:USER`", q.p.ID))
}

// powerless explains why none of the entries for the SVID's ID empowers it. made is what they make of that ID, and none
// is the text for an ID without one.
func (q *inquiry) powerless(as error, entries []*identity.Entry, made, none string) error {
	refusal := &missing{as: as, why: none}
	for _, e := range entries {
		if e.Expired(q.now) {
			continue
		}
		refusal.why = fmt.Sprintf("this connection's SVID for %s (issued at %s) is from before that ID became %s, "+
			"or from an entry that no longer applies. Get a new SVID",
			q.p.ID, q.p.Issued.Add(identity.Backdate).UTC().Format(time.RFC3339), made)
	}
	if q.p.Origin.HasDigests() { // they may be of an entry that is on its way here
		return refusal
	}
	return finalError(refusal)
}

// finalError returns a refusal that no later state can lift.
func finalError(m *missing) error { return fmt.Errorf("%w: %s", m.as, m.why) }

// Digests returns those that a workload's SVID must be issued with: none, unless it gives power.
func (c *Checker) Digests(id spiffeid.ID, w origin.Workload) []byte {
	if !w.Entry.Powerful() && c.cfg.AdminRoles[id] == "" {
		return nil
	}
	return w.Digests()
}

// maxMinted bounds the entries of each kind whose power one minted SVID has.
const maxMinted = 16

// MintedDigests returns those of an SVID that an admin with the role security mints: the power of the ID's entries.
func (c *Checker) MintedDigests(id string) []byte {
	admins := slices.Clone(c.cfg.State.AdminEntries(id))
	slices.SortStableFunc(admins, func(a, b *identity.Entry) int { return highestFirst(a.Power(), b.Power()) })
	var digests []origin.Digest
	for _, entries := range [][]*identity.Entry{admins, c.cfg.State.DownstreamEntries(id)} {
		for _, e := range entries[:min(len(entries), maxMinted)] {
			digests = append(digests, origin.PowerDigest(e))
		}
	}
	return origin.Join(digests...)
}

func highestFirst(a, b identity.AdminRole) int {
	switch {
	case a.Higher(b) != a:
		return 1
	case b.Higher(a) != b:
		return -1
	}
	return 0
}
