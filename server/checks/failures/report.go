package failures

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/reasontext"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/checks/recentuse"
)

// With the findings that count the others, and that about gaps, these add up to checks.MaxFindings.
const maxWarnings, maxNotices = 11, 6

// reader words the findings for one admin.
type reader struct {
	scopes  scope.Set
	limited bool
	now     time.Time

	state     Grants
	denyOf    func(recentuse.Use) *identity.Intention
	hasSecret func(ids []string, name string) bool
}

// Examine reports the calls, identities and secrets that keep failing anywhere in the cluster. A scoped admin gets
// those that it could also find in the audit log.
func (f *Failing) Examine(ctx context.Context, x *checks.Report) {
	r := reader{now: f.cfg.Now(), state: f.cfg.State, denyOf: f.denyOf, hasSecret: f.cfg.HasSecret}
	r.scopes, r.limited = scope.From(ctx)

	all, e := f.find(ctx)
	counts, limits := map[string]int{}, map[string]int{checks.Warning: maxWarnings, checks.Notice: maxNotices}
	for _, h := range all {
		if !r.sees(h) {
			continue
		}
		found := r.describe(h)
		counts[found.Severity]++
		if counts[found.Severity] <= limits[found.Severity] {
			checks.ShowToScope(ctx, x, found)
		}
	}

	for _, severity := range []string{checks.Warning, checks.Notice} {
		if others := counts[severity] - limits[severity]; others > 0 {
			checks.ShowToScope(ctx, x, finding.Finding{
				Severity: severity,
				Subject:  place.Cluster(),
				Problem: prose.Count(others, "more call, identity or secret keeps failing",
					"more calls, identities or secrets keep failing"),
				Remedy: "fix the listed findings, then check again to see the others",
			})
		}
	}

	// A scoped admin must not learn from this notice that another team's workloads are failing.
	if len(e.runs) == 0 || len(e.gaps) == 0 || (r.limited && len(counts) == 0) {
		return
	}
	problem := "some workloads are failing, and the findings about them may be incomplete, because " +
		strings.Join(e.gaps, ", and ")
	crowded := slices.DeleteFunc(e.crowded, func(id string) bool { return r.limited && !r.scopes.HasID(id) })
	if len(crowded) > 0 {
		problem += ". The dropped successes are those of " + strings.Join(crowded, ", ")
	}
	checks.ShowToScope(ctx, x, finding.Finding{
		Severity: checks.Notice, Subject: place.Cluster(), Problem: problem, Remedy: "check again later",
	})
}

func (r reader) sees(h *harm) bool {
	u := h.use
	switch {
	case !r.limited:
		return true
	case u.Kind == recentuse.Tokens:
		return false
	case u.Kind == recentuse.Report: // the reporter chooses the names in it, and must not reach other teams that way
		return r.scopes.HasID(u.By)
	case u.Kind == recentuse.Identity:
		return r.scopes.HasWorkload(h.selectors) || r.scopes.HasID(h.success.ID)
	case u.Kind == recentuse.Secret:
		return r.scopes.HasSecret(u.Of) || slices.ContainsFunc(strings.Fields(u.By), r.scopes.HasID)
	case h.cause == causeOtherID: // the owner of the expected ID has nothing to do with the destination
		return r.scopes.HasID(u.By)
	}
	return r.scopes.HasID(u.By) || r.scopes.HasID(u.Of)
}

// wording holds the parts of a finding that depend on the kind of use.
type wording struct {
	subject                  place.Place
	problem, remedy, command string
	cause                    finding.Cause
}

func (r reader) describe(h *harm) finding.Finding {
	var w wording
	switch h.use.Kind {
	case recentuse.Identity:
		w = r.describeIdentity(h)
	case recentuse.Secret:
		w = r.describeSecret(h)
	case recentuse.Tokens:
		w = r.describeTokens(h)
	case recentuse.Report:
		w = r.describeReport(h)
	default:
		w = r.describeCall(h)
	}

	if text := cmp.Or(r.describeExcuse(h), r.describeDifference(h)); text != "" {
		w.problem += ". " + text
	}

	severity, condition := checks.Notice, "if the calls should work, "
	if h.isWarning() {
		severity, condition = checks.Warning, ""
		w.remedy += ". If the failures are intended, stop the workload"
		if kind := h.attempt().Kind; h.isCall() || kind == recentuse.Pair || kind == recentuse.Secret {
			w.remedy += " or write a deny"
		}
	} else if h.excuse != noExcuse {
		condition = "if that was intended, no action is needed. Otherwise, "
	}
	return finding.Finding{
		Severity: severity, Subject: w.subject, Problem: w.problem, Remedy: condition + w.remedy,
		Command: w.command, Cause: w.cause,
	}
}

// history says how long the use has failed, and when it last worked.
func (r reader) history(h *harm) string {
	text := "for " + prose.Duration(r.now.Sub(h.since))
	if !h.hasWorked() {
		return text + " (none is known to have worked in the last day)"
	}
	return text + " (last success " + prose.Ago(h.workedAt, r.now) + ")"
}

func (r reader) describeCall(h *harm) wording {
	u := h.use
	what := fmt.Sprintf("all calls from %s to %s on port %d", u.By, u.Of, u.Port)
	if u.Kind == recentuse.Request {
		what = fmt.Sprintf("all requests %s from %s to %s on port %d", quote(u.Detail), u.By, u.Of, u.Port)
	}

	out := wording{
		subject: place.General("workload " + u.By),
		command: "countersign intention traffic --since 1h",
	}
	if u.Kind == recentuse.Pair { // the audit log has nothing of a call that never reached its destination
		out.command = showIdentity(u.Of)
	} else if isID(u.Of) {
		out.command += " --to " + shellword.Quote(u.Of)
	}

	var why string
	switch h.cause {
	case causeDenied:
		why, out.remedy = "They are denied, and the reason is "+quote(reasontext.Reword(h.reason)), "fix that cause"
		if h.reason == intention.ReasonNoRule || h.reason == intention.ReasonDenied {
			why, out.remedy = "They are denied, because "+reasontext.Reword(h.reason), "correct the intentions, "+
				"which name the caller's SPIFFE ID and the port of the program behind the proxy"
			if isID(u.By) && isID(u.Of) {
				out.command = fmt.Sprintf("countersign intention explain --from %s --to %s --port %d",
					shellword.Quote(u.By), shellword.Quote(u.Of), u.Port)
			}
		}
	case causeProgram:
		why = "They are allowed, but the program behind the destination's proxy does not answer"
		out.subject = place.General("workload " + u.Of)
		out.remedy = "start that program, or correct the address that its proxy forwards to (--inbound)"
	case causeOtherID:
		why = "The destination that the caller's proxy reaches has the SPIFFE ID " + h.otherID + " instead"
		out.remedy = "correct the SPIFFE ID or the address in the route of the caller's proxy (--outbound), or the " +
			"destination's entry"
	case causeUnreachable:
		why = "The caller's proxy cannot connect to the destination"
		out.remedy = "check that the destination has not crashed, the address in the route of the caller's proxy " +
			"(--outbound), and the network between them. The log of the caller's proxy has the error"
	default:
		why = "The caller's proxy reports " + quote(h.reason)
		out.remedy = "check that the caller's route (--outbound) leads to the destination's proxy, and that both " +
			"clocks are correct. The logs of both proxies have the error"
	}

	if h.detail != nil && h.cause != causeOtherID && r.sees(h.detail) { // the report knows the route and more causes
		report := h.detail.report()
		if words, ok := reportedCauses[report.Cause]; ok {
			why, out.remedy = "The caller's proxy "+fmt.Sprintf(words.problem, quote(report.Name)), words.remedy
		}
	}

	out.problem = what + " have failed " + r.history(h) + ". " + why
	return out
}

func showIdentity(id string) string { return "countersign identity show " + shellword.Quote(id) }

func (r reader) describeTokens(h *harm) wording {
	return wording{
		subject: place.KubeCluster(h.use.By),
		problem: "all tokens of this cluster's pods have been rejected " + r.history(h) + ". The error is " + h.reason,
		remedy: "in a quiet cluster, these may be the tokens of one pod, so first check that a new pod gets no " +
			"identity either. If so, make the cluster's registration agree with the issuer, the keys and the " +
			"audience of its pods' tokens",
		command: "countersign kube list",
	}
}

func (r reader) describeIdentity(h *harm) wording {
	failure := refusal{
		topic: workloadTopic(h.agent, h.selectors), agent: h.agent, selectors: h.selectors,
		noEntry: h.cause == causeNoEntry,
	}
	hideAgent := r.limited && !r.scopes.HasAgent(h.selectors)
	where, who := describeWorkload(failure, hideAgent)

	if !r.limited || r.scopes.HasID(h.success.ID) {
		who += ", which had the SPIFFE ID " + h.success.ID + ","
	}
	what := "an identity"
	switch audit.Action(h.use.Detail) {
	case audit.IssueJWT:
		what = "a JWT-SVID"
	case audit.IssueWIT:
		what = "a WIT-SVID"
	}
	denied := " has been denied " + what + " " + r.history(h)

	out := wording{
		subject: where,
		problem: who + denied + ". The error is " + h.reason,
		remedy:  "fix the cause of the error",
		cause:   finding.OriginOf(failure.causeKey()),
	}
	if failure.noEntry {
		out.problem = who + denied + ". No entry matches it"
		out.remedy = "create or correct the workload's entry"
		if !r.limited || r.scopes.HasWorkload(h.selectors) {
			out.command = explainCommand(failure, hideAgent)
		}
	}
	if r.limited && !r.scopes.HasWorkload(h.selectors) { // only its ID is the reader's
		out.subject = place.General("workload " + h.success.ID)
		out.problem = "a workload that had the SPIFFE ID " + h.success.ID + denied
	}
	return out
}

func (r reader) describeSecret(h *harm) wording {
	name, ids := h.use.Of, strings.Fields(h.use.By)
	failure := refusal{
		topic: topic{h.use.By, name}, ids: ids, missing: h.cause == causeMissing, blocked: !r.hasSecret(ids, name),
	}

	notice := withoutSecret(r.state, failure, !r.limited || r.scopes.HasSecret(name))
	out := wording{subject: notice.Subject, command: notice.Command}
	out.problem = strings.Join(readersOf(r.state, ids, name), " or ") + " has been unable to read the secret " +
		quote(name) + " " + r.history(h) + ". The error is " + h.reason
	out.cause = finding.OriginOf(failure.causeKey())
	switch {
	case failure.missing && !secret.Reserved(name):
		out.remedy = "put a new version of the secret, or correct the name or the version that the workload asks for"
	case !r.state.DecideSecret(ids, name, secret.Read).Allowed:
		out.remedy = "let a policy allow the workload's present SPIFFE ID to read the secret"
	default:
		out.remedy = "fix the cause of the error"
	}
	return out
}

// causeKey links a finding of Failing to the notice of ExamineWorkloads about the same refusals. It is a hash, because
// a topic may name an agent, which a scoped admin must not see.
func (t topic) causeKey() string {
	return fmt.Sprintf("refused %.8x", sha256.Sum256([]byte(t.source+"\n"+t.detail)))
}
