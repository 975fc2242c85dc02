package auditwords

import (
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/reasontext"
)

// Reason rewords a reason from an audit or traffic record. It returns any other text unchanged.
func Reason(stored string) string {
	rest, isSummary := strings.CutPrefix(stored, "more of the same kind (")
	if kind, ok := strings.CutSuffix(rest, "), which were counted only"); ok && isSummary {
		return "similar events (" + kind + ") were counted instead of being recorded individually"
	}
	return errtext.Reword(reasontext.Reword(stored))
}

// Verdict describes a proxy's decision, as in "Denied by intention block-web". The ID and the reason may be empty.
func Verdict(denied bool, id, reason string) string {
	text, obvious := "Allowed", intention.ReasonAllowed
	if denied {
		text, obvious = "Denied", intention.ReasonDenied
	}
	switch {
	case reason != "" && (reason != obvious || id == ""):
		return withCause(text, id, reason)
	case id == identity.Folded:
		return text + " by several intentions"
	case id != "":
		return text + " by intention " + id
	}
	return text
}

// Decision is Verdict for the answer to a question about a call, which may depend on the port or the request.
func Decision(d *adminv1.ExplainIntentionResponse_Decision) string {
	verdict := d.GetVerdict()
	if denied := verdict == intention.Denied.String(); denied || verdict == intention.Allowed.String() {
		return Verdict(denied, d.GetRule(), d.GetReason())
	}
	if what, ok := strings.CutPrefix(verdict, "per-"); ok {
		verdict = "Depends on the " + what
	}
	return withCause(verdict, d.GetRule(), d.GetReason())
}

// withCause does not say "by", because the intention may be an allow whose conditions the call does not meet.
func withCause(verdict, id, reason string) string {
	text := verdict + ": " + Reason(reason)
	if id != "" {
		text += " (intention " + id + ")"
	}
	return text
}
