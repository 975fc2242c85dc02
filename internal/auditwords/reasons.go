package auditwords

import (
	"cmp"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
	"countersign.io/countersign/internal/errtext"
)

// reasons has the wording for people of each fixed reason. The stored texts cannot change, because they are in signed
// logs, and because released programs compare them.
var reasons = map[string]string{
	intention.ReasonAllowed:   "an intention allows the call",
	intention.ReasonDenied:    "an intention denies the call",
	intention.ReasonNoRule:    "no intention allows the call",
	intention.ReasonHTTPRules: "HTTP intentions decide each request",
	intention.ReasonNotHTTP:   "an HTTP intention applies, but the traffic is not HTTP",
	intention.ReasonAmbiguous: "an intention restricts paths, and the request's path is ambiguous",

	// Proxies report these.
	"the proxy has no valid rules":                   "the proxy has no valid intentions",
	"the SVID that the peer showed has ended":        "the peer's SVID has expired",
	"the directory gave no answer about the address": "service discovery did not answer for the address",
	"the directory refuses the address":              "service discovery reports that the address cannot be used",
	"an HTTP rule applies, and the port is checked only by connection": "an HTTP intention applies, " +
		"but only connections are checked on this port, not requests",
	"an HTTP rule now applies, and the connection was not parsed": "an HTTP intention now applies, " +
		"but the open connection was not being parsed as HTTP",
	"the mesh's handshake came after the program's greeting": "the mesh's TLS handshake arrived " +
		"after the application had sent its greeting",
	"the destination is outside the mesh, and neither a rule nor the annotation allows it": "the destination " +
		"is outside the mesh, and no intention or pod annotation allows it",
	"the rules about the destination are too many or unreadable": "the destination has too many intentions, " +
		"or they cannot be read",

	// The audit log records these about itself.
	"the last run ended in the middle of a record, which was cut": "the member stopped while writing a record, " +
		"so the incomplete record was removed",
	"a file is damaged, and was left as it is: countersign audit verify tells what is wrong with it": "an audit " +
		"file is damaged and was left unchanged. For details, run countersign audit verify",
	"whoever asked for these records had given up waiting: what they announce was not done": "the caller " +
		"stopped waiting before these records were written, so the actions in them were not performed",
	"the disk is full: decisions are refused until there is room; " +
		"refusals are recorded while the reserve lasts": "the disk is full, so requests are rejected until space " +
		"is freed. Denials are recorded until the reserved space runs out",
}

// Reason rewords a reason from an audit or traffic record. It returns any other text unchanged.
func Reason(stored string) string {
	rest, isSummary := strings.CutPrefix(stored, "more of the same kind (")
	if kind, ok := strings.CutSuffix(rest, "), which were counted only"); ok && isSummary {
		return "similar events (" + kind + ") were counted instead of being recorded individually"
	}
	return cmp.Or(reasons[stored], errtext.Reword(stored))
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
