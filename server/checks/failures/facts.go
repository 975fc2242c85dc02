package failures

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks/recentuse"
)

// The sentences in this file help to find the cause. They come from the last success and from the present state, and
// have no influence on a finding's severity. Each lacks its period, and is empty if nothing is known.

const outsideScope = "a record outside your scope"

func (r reader) describeExcuse(h *harm) string {
	switch h.excuse {
	case denied:
		return "The deny is " + r.describeDeny(h)
	case revoked:
		return "A revocation is in effect"
	case stopped:
		return "No agent reports a running or crashed proxy of the destination, so it is probably stopped or " +
			"scaled to zero"
	case recovering:
		return "Until less than two minutes ago, a deny or a revocation applied, or the destination had no proxy"
	}
	return ""
}

func (r reader) describeDeny(h *harm) string {
	u := h.attempt()
	if u.Kind == recentuse.Secret {
		p := r.state.DecideSecret(strings.Fields(u.By), u.Of, secret.Read).Policy
		if p == nil || (r.limited && !r.scopes.SeesPolicy(p.Prefix, string(p.ID))) {
			return outsideScope
		}
		return "the secret policy " + quote(p.Key())
	}

	deny, _ := r.state.Intention(h.rule)
	if deny = cmp.Or(deny, r.denyOf(u)); deny == nil {
		return "an intention that has just been deleted"
	}
	if r.limited && !r.scopes.SeesRule(string(deny.From), string(deny.To)) {
		return outsideScope
	}
	return "intention " + deny.ID
}

// describeDifference says how the failing use differs from the one that worked, or what has become of its grant.
func (r reader) describeDifference(h *harm) string {
	switch u, earlier := h.use, h.precedent; {
	case !h.hasWorked() || u.Kind == recentuse.Tokens || u.Kind == recentuse.Report:
		return ""
	case u.Kind == recentuse.Identity:
		return r.describeEntry(h)
	case !slices.Contains(h.ids(), earlier.By):
		if r.limited && !r.scopes.HasID(earlier.By) && !r.scopes.HasID(u.Of) && !r.scopes.HasSecret(u.Of) {
			return "The workload had another SPIFFE ID when it worked"
		}
		return "The workload had the SPIFFE ID " + earlier.By + " when it worked, so check its entry"
	case u.Kind == recentuse.Secret:
		return r.describeStoredSecret(h)
	case u.Kind == recentuse.Port && earlier.Kind == recentuse.Pair:
		return "The calls that worked went to another port"
	}

	lacksAllow := []string{intention.ReasonNoRule, intention.ReasonNotHTTP, mesh.ReasonNotListed}
	id := h.success.Grant
	if !slices.Contains(lacksAllow, h.reason) || id == "" || id == identity.Folded {
		return ""
	}
	switch allow, exists := r.state.Intention(id); {
	case !exists:
		return "Intention " + id + ", which allowed them, was deleted or has expired"
	case r.limited && !r.scopes.SeesRule(string(allow.From), string(allow.To)):
		return "The intention that allowed them is now " + outsideScope
	case allow.Expired(r.now):
		return "Intention " + id + ", which allowed them, expired " + prose.Ago(allow.ExpiresAt, r.now)
	default:
		return "Intention " + id + ", which allowed them, now " + describeIntention(allow)
	}
}

func describeIntention(r *identity.Intention) string {
	if r.Shadow {
		return "is only a trial (--shadow)"
	}

	text := fmt.Sprintf("covers calls from %s to %s", r.From, r.To)
	if len(r.Ports) > 0 {
		text += " on port " + strings.ReplaceAll(strings.Trim(fmt.Sprint(r.Ports), "[]"), " ", ", ")
	}
	if len(r.HTTP) > 0 {
		text += " for certain HTTP requests"
	}
	return text
}

func (r reader) describeEntry(h *harm) string {
	id := h.success.Grant
	if id == "" || (&identity.Entry{ID: id}).IsDefault() { // it is no stored entry
		return ""
	}

	from := "Its identity came from entry " + id
	switch entry, exists := r.state.Entry(id); {
	case !exists:
		return from + ", which was deleted or has expired"
	case r.limited && !r.scopes.SeesEntry(entry.SPIFFEID, entry.Selectors):
		return "Its identity came from " + outsideScope
	case entry.Expired(r.now):
		return from + ", which expired " + prose.Ago(entry.ExpiresAt, r.now)
	case entry.Revision != h.success.GrantRevision:
		return from + ", which has been edited since"
	case h.cause == causeNoEntry:
		return from + ", which has not changed, so the selectors of the workload or its agent have"
	}
	return ""
}

func (r reader) describeStoredSecret(h *harm) string {
	if !r.state.DecideSecret(strings.Fields(h.use.By), h.use.Of, secret.Read).Allowed {
		return "No policy allows the read any more"
	}
	if h.cause != causeMissing || secret.Reserved(h.use.Of) {
		return ""
	}

	switch stored, err := r.state.Secret(h.use.Of); {
	case err != nil:
		return "The secret no longer exists"
	case stored.Newest().Expired(r.now):
		return "The secret's newest version expired " + prose.Ago(stored.Newest().ExpiresAt, r.now)
	}
	return fmt.Sprintf("The workload asks for an earlier version, which has expired, was destroyed, or was dropped "+
		"because a secret keeps only %d versions", secret.MaxVersions)
}
