package revocations

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/change/effects"
)

// This file puts a report's findings into words. It searches nothing, and does not know who the caller is.

func (f *findings) toWire() *adminv1.RevocationReport {
	out := &adminv1.RevocationReport{
		Agents:            uint32(f.enforcers.Agents),
		Proxies:           uint32(f.enforcers.Proxies),
		BehindCount:       uint32(f.enforcers.BehindCount),
		SilentMembers:     f.enforcers.SilentMembers,
		TrustHolders:      rollout.ToWire(slices.Concat(f.downstreams, f.upstream, f.outsiders)),
		People:            f.people,
		ServedWorkloads:   uint32(len(f.history.served)),
		Secrets:           f.exposed.secrets,
		ReadableSecrets:   f.readable,
		SecretsSince:      api.TimeToWire(f.exposed.since),
		SecretsIncomplete: len(f.gaps) > 0 || f.cutOff || f.record.ID == "", // a serial number of an unknown holder
	}
	for _, l := range f.enforcers.Behind {
		out.Behind = append(out.Behind,
			&adminv1.RevocationReport_Laggard{Kind: l.Kind, Name: l.Name, Agent: l.Agent, Why: l.Why})
	}
	for _, who := range slices.Sorted(maps.Keys(f.history.holders)) {
		out.Holders = append(out.Holders, f.history.holders[who])
	}
	return out
}

func (f *findings) warnings() []string {
	warnings := append(f.history.unknown(f.record), f.limits...)
	if f.nameAlone {
		warnings = append(warnings, "this block matches only the name that you gave, so the person may evade it with "+
			"a new username. Block their OIDC subject, or repeat the block once the audit log has a login attempt by "+
			"the person")
	}
	if f.sameKeyErr != nil {
		warnings = append(warnings, "not every certificate with the same key was revoked: "+f.sameKeyErr.Error())
	}
	if others := f.sameKey; len(others) > 0 || f.hiddenIDs > 0 {
		which := "other IDs"
		if len(others) > 0 {
			which = effects.Some(others)
		}
		warnings = append(warnings, "a revoked key still works with certificates for "+which+". To revoke those "+
			"too, repeat the revocation in this cluster")
	}
	if f.sameKeyMissed {
		warnings = append(warnings, "a revoked key may still work with other certificates, because the search for "+
			"them was incomplete. Repeat the revocation in this cluster with a longer --timeout. If this warning "+
			"stays, see docs/reference/revocation.md")
	}
	if n := f.hiddenSecrets; n > 0 {
		warnings = append(warnings, fmt.Sprintf("%s outside your scopes %s read too. Tell an operator with a "+
			"cluster-wide role", prose.Count(n, "secret", "secrets"), prose.Plural(n, "was", "were")))
	}
	if n := f.hiddenReadable; n > 0 {
		warnings = append(warnings, fmt.Sprintf("%s outside your scopes may have been read too. Tell an operator with "+
			"a cluster-wide role", prose.Count(n, "secret", "secrets")))
	}
	gaps := slices.Clone(f.gaps)
	if f.cutOff {
		gaps = append(gaps, fmt.Sprintf("a list was cut off at %d items. Use \"countersign audit query\" to see the "+
			"rest", maxListed))
	}
	for _, gap := range slices.Compact(slices.Sorted(slices.Values(gaps))) {
		warnings = append(warnings, "the report may be incomplete: "+gap)
	}
	return warnings
}

// unknown warns of a name that may be mistyped.
func (h *history) unknown(r *revocation.Record) []string {
	if kind := kindOf(r); h.seen || len(r.People) > 0 || r.Upstream != nil || (kind != ofID && kind != ofPerson) {
		return nil
	}
	text := fmt.Sprintf("the audit log has no SVID for %s in the preceding %.0f hours. Check the spelling",
		r.ID, r.CreatedAt.Sub(h.from).Hours())
	if len(h.gaps) > 0 {
		text += ". The search was incomplete: " + effects.Some(h.gaps)
	}
	return []string{text}
}

// describeHolder says who got an SVID that no agent replaces, and what they must do.
func describeHolder(e *audit.Record) *adminv1.RevocationReport_Holder {
	who, action := strings.Join(e.Workload, " "), ""
	switch {
	case e.Action == audit.MintX509:
		who, action = "certificate "+e.Serial+", minted by "+minter(e), "mint a new one for a new key"
	case e.Action == audit.MintJWT:
		who, action = "JWT-SVIDs, minted by "+minter(e), "mint new ones"
	case e.Action == audit.IssuePerson:
		who, action = cmp.Or(e.Details.Get("name"), e.Subjects[0]), "log in again"
	case strings.HasPrefix(who, "acme:"):
		action = "renew the certificate with a new key"
	case strings.HasPrefix(who, "k8s:"):
		action = "get a new SVID. A running sidecar does so by itself. But in an outage of the Kubernetes API " +
			"server, sidecars soon lose their connections, and members cannot notify them or list them in this report"
	default:
		action = "get a new SVID; a running sidecar does so by itself"
	}
	return &adminv1.RevocationReport_Holder{Who: who, Action: action, ExpiresAt: api.TimeToWire(e.NotAfter)}
}

func minter(e *audit.Record) string { return cmp.Or(e.Who.ID, "uid "+e.Who.UID) }
