package effects

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/store/txn"
)

func (p *plan) enforced(r *identity.Intention) bool {
	return r != nil && !r.Shadow && !r.Expired(p.now)
}

func (p *plan) enforces(r *identity.Intention, a identity.Action) bool {
	return p.enforced(r) && r.Action == a
}

// exceeds reports whether r applies the action to some traffic to which other does not. Both may be nil.
func (p *plan) exceeds(r, other *identity.Intention, a identity.Action) bool {
	return p.enforces(r, a) && !(p.enforces(other, a) && intention.Covers(other, r))
}

// outlasts reports whether a matches all that b matches, for at least as long.
func outlasts(a, b *identity.Intention) bool {
	return intention.Covers(a, b) && !endsBefore(a.ExpiresAt, b.ExpiresAt)
}

// meets reports whether a rule with overlapping names bears on r.
func meets(r, o *identity.Intention) bool {
	return intention.SharePort(r, o) && (!mesh.IsOutside(string(r.To)) || mesh.CountsOutside(o))
}

// mayNeedExactName reports whether r names one outside Service, which the allow that covers it matches by a wildcard.
// A wildcard does not open the hostNetwork pods of a headless Service, and a plan cannot tell which Services have them.
func mayNeedExactName(r, covering *identity.Intention) bool {
	return mesh.IsOutside(string(r.To)) && !strings.HasSuffix(string(r.To), "*") && covering.To != r.To
}

// traffic describes what a rule matches.
func traffic(r *identity.Intention) string {
	text := fmt.Sprintf("calls from %s to %s", r.From, r.To)
	if len(r.Ports) > 0 {
		text += " on port " + strings.ReplaceAll(strings.Trim(fmt.Sprint(r.Ports), "[]"), " ", ", ")
	}
	var requests []string
	matches, _ := intention.HideHeaderValues(r.HTTP)
	for _, m := range matches {
		requests = append(requests, m.String())
	}
	if len(requests) > 0 {
		text += " for " + Some(requests)
	}
	return text
}

// otherValues completes a comparison of two rules whose traffic reads the same, because it hides their headers' values.
func otherValues(old, r *identity.Intention) string {
	if names := intention.ChangedHeaders(old, r); len(names) > 0 {
		return ", with another value of " + Some(names)
	}
	return ""
}

func ruleName(r *identity.Intention) string {
	if r.ID == "" {
		return fmt.Sprintf("the new %s from %s to %s", r.Action, r.From, r.To)
	}
	return r.ID
}

// anybody is the pattern that overlaps all others.
const anybody identity.Pattern = "*"

// rulesOverlapping returns the enforced rules that share a source and a destination with the patterns.
func (p *plan) rulesOverlapping(from, to identity.Pattern) (_ []*identity.Intention, complete bool) {
	all, complete := p.view.IntentionsOverlapping(from, to, maxCompared)
	return slices.DeleteFunc(all, func(r *identity.Intention) bool { return !p.enforced(r) }), complete
}

// rulesCovering returns the other enforced rules whose names are the same as r's, or wider.
func (p *plan) rulesCovering(r *identity.Intention) []*identity.Intention {
	all := p.view.IntentionsBetween(string(r.From), string(r.To), maxCompared)
	return slices.DeleteFunc(all, func(o *identity.Intention) bool {
		return o == r || o.ID == r.ID && r.ID != "" || !p.enforced(o)
	})
}

// changeRule judges the replacement of old by r. Either may be nil.
func (p *plan) changeRule(old, r *identity.Intention) {
	if old != nil {
		p.restOn(txn.Intention, old.ID, old.Revision)
		if old.ManagedBy != "" && p.detailed {
			p.warn(Caution, warning.Managed, "%s", ManagedWarning(old.ManagedBy))
		}
	}
	if p.exceeds(r, old, identity.Allow) {
		p.gain("%s are allowed, unless an intention denies them", traffic(r))
		if old != nil {
			p.warn(Widens, warning.AllowWidened, "this intention allows more than before. It now allows %s, and "+
				"previously was %s%s", traffic(r), p.summary(old), otherValues(old, r))
		}
	} else if p.enforces(r, identity.Allow) && endsBefore(old.ExpiresAt, r.ExpiresAt) {
		p.gain("%s stay allowed beyond %s", traffic(r), date(old.ExpiresAt))
	}
	if p.enforces(r, identity.Allow) && p.enforces(old, identity.Allow) && !old.ExpiresAt.IsZero() &&
		r.ExpiresAt.IsZero() {
		p.warn(Widens, warning.ExpiryExtended, "this intention was set to expire at %s, and now never expires",
			date(old.ExpiresAt))
	}
	if p.exceeds(old, r, identity.Allow) {
		p.endAllow(old, r)
	}
	if p.exceeds(r, old, identity.Deny) {
		p.lose("%s are denied, even if other intentions allow them", traffic(r))
	}
	if p.enforces(old, identity.Deny) && !(p.enforces(r, identity.Deny) && outlasts(r, old)) {
		p.liftDeny(old, r)
	}
	Examine(&p.Report, old, r, p.examineRule)
}

func (p *plan) summary(r *identity.Intention) string {
	switch {
	case r.Expired(p.now):
		return "expired"
	case r.Shadow:
		return "a shadow intention"
	case r.Action == identity.Deny:
		return "a deny"
	}
	return "for " + traffic(r)
}

// endAllow judges an allow that is deleted (r is nil), or that no longer allows all that it did.
func (p *plan) endAllow(old, r *identity.Intention) {
	if p.enforces(r, identity.Allow) {
		p.lose("this intention allowed %s, and now allows only %s%s", traffic(old), traffic(r), otherValues(old, r))
		return
	}
	p.lose("%s are no longer allowed by this intention", traffic(old))
	var others []string
	exception := ". However, if this is a headless Service of hostNetwork pods, these calls will be denied, " +
		"because a wildcard does not allow them"
	for _, o := range p.rulesCovering(old) {
		// A rule that the same plan puts is meant to take the place of this one.
		if o.Action == identity.Allow && !p.view.RuleChanged(o) && meets(old, o) && intention.Covers(o, old) {
			others = append(others, o.ID)
			if !mayNeedExactName(old, o) {
				exception = ""
			}
		}
	}
	if !p.enforces(r, identity.Deny) {
		p.warnOf(NoEffect, warning.AccessRemains, "this change removes no access, because the same calls are also "+
			"allowed by %s"+exception,
			others)
	}
}

// liftDeny finds the allows that a deny held back, and that no deny will hold back for as long. r replaces it, or is
// nil. It does not compare their requests, because a deny also matches other spellings of its paths.
func (p *plan) liftDeny(old, r *identity.Intention) {
	when := ""
	if p.enforces(r, identity.Deny) && intention.Covers(r, old) {
		when = " from " + date(r.ExpiresAt)
	}
	related, complete := p.rulesOverlapping(old.From, old.To)
	denies := slices.DeleteFunc(slices.Clone(related), func(o *identity.Intention) bool {
		return o.Action != identity.Deny
	})
	var opened []string
	for _, allow := range related {
		if allow.Action != identity.Allow || !meets(old, allow) {
			continue
		}
		held := intersection(old, allow)
		if i := slices.IndexFunc(denies, func(d *identity.Intention) bool { return outlasts(d, held) }); i >= 0 {
			if d := denies[i]; !p.view.RuleChanged(d) {
				p.restOn(txn.Intention, d.ID, d.Revision)
			}
			continue
		}
		if opened = append(opened, ruleName(allow)); len(opened) <= maxNamed {
			p.gain("%s may be allowed by %s%s", traffic(held), ruleName(allow), when)
		}
	}
	if p.meantToDenyMore(old, r) && (len(opened) > 0 || !complete) {
		allows := affectedRecords{names: opened, unsearched: !complete}
		p.Refuse(warning.DenyLifted, "the new list replaces the old one, so %s are no longer all denied, and may be "+
			"allowed by %s. To deny more, repeat the old values, or create a second deny",
			traffic(old), allows.String())
		return
	}
	p.warnOf(Widens, warning.DenyLifted, "this change lifts a deny"+when+", so calls that were denied may be "+
		"allowed by %s",
		opened)
	if len(opened) == 0 && !complete {
		p.warn(Widens, warning.DenyLifted,
			"this change lifts a deny%s that overlaps more than %d intentions, some of which may allow calls that "+
				"were denied", when,
			maxCompared)
	}
}

// meantToDenyMore reports whether an update gives a deny further ports or requests, and drops others. Its author then
// probably took the list for the values to add. Files and resources always state the whole list.
func (p *plan) meantToDenyMore(old, r *identity.Intention) bool {
	if r == nil || r.From != old.From || r.To != old.To {
		return false
	}
	byCommand := !p.whole && r.Revision != 0 && !identity.ByController(r.ManagedBy)
	return byCommand && p.exceeds(r, old, identity.Deny) && p.exceeds(old, r, identity.Deny)
}

// intersection returns a rule that matches at least what two overlapping rules both match, while both last.
func intersection(a, b *identity.Intention) *identity.Intention {
	out := *a
	out.From, out.To = narrower(a.From, b.From), narrower(a.To, b.To)
	if len(a.Ports) == 0 {
		out.Ports = b.Ports
	} else if len(b.Ports) > 0 {
		out.Ports = without(a.Ports, without(a.Ports, b.Ports))
	}
	if len(a.HTTP) == 0 {
		out.HTTP = b.HTTP
	}
	if endsBefore(b.ExpiresAt, a.ExpiresAt) {
		out.ExpiresAt = b.ExpiresAt
	}
	return &out
}

func narrower(a, b identity.Pattern) identity.Pattern {
	if a.Matches(string(b)) {
		return b
	}
	return a
}

// examineRule says where a rule, as it stands, does not do what it seems to.
func (p *plan) examineRule(r *identity.Intention) {
	if r.Expired(p.now) {
		p.warn(Caution, warning.Expired, "this intention has expired and has no effect")
		return
	}
	if r.Action == identity.Allow {
		p.examineAllow(r)
		p.examineObstacles(r)
	} else {
		p.examineDeny(r)
	}
	p.examineName(r.From, r.Action == identity.Deny, "")
	p.examineName(r.To, r.Action == identity.Deny, "")
	p.examineRequests(r)
}

// BeatenBy returns some of the denies that cover all of a stored allow.
func (p *Planner) BeatenBy(r *identity.Intention) (ids []string) {
	if r.Action != identity.Allow {
		return nil
	}
	for _, o := range p.newPlan().rulesCovering(r) {
		if o.Action == identity.Deny && intention.Covers(o, r) && len(ids) < maxNamed {
			ids = append(ids, o.ID)
		}
	}
	return ids
}

// RuleWarnings returns a function that says what is wrong with a stored rule. It has caches, so it serves one request.
func (p *Planner) RuleWarnings() func(*identity.Intention) []string {
	x := p.newPlan()
	return func(r *identity.Intention) []string {
		x.Report = Report{}
		x.examineRule(r)
		return x.Texts()
	}
}

func (p *plan) examineAllow(r *identity.Intention) {
	var beatenBy, limitedBy, openedBy, coveredBy []string
	for _, o := range p.rulesCovering(r) {
		switch name := ruleName(o); {
		case !meets(r, o):
		case o.Action == identity.Deny && intention.Covers(o, r):
			beatenBy = append(beatenBy, name)
		case o.Action == identity.Deny && intention.ShareRequest(r, o):
			limitedBy = append(limitedBy, name)
		case o.Action == identity.Deny:
		case len(r.HTTP) > 0 && len(o.HTTP) == 0:
			openedBy = append(openedBy, name)
		case outlasts(o, r) && !o.SameTraffic(r) && !mayNeedExactName(r, o):
			coveredBy = append(coveredBy, name)
		}
	}
	p.warnOf(Caution, warning.AllowOverridden, "this intention allows nothing, because every call that it matches is "+
		"denied by %s",
		beatenBy)
	p.warnOf(Caution, warning.PartlyDenied, "some calls that this intention matches are denied by %s, and a deny "+
		"overrides an allow", limitedBy)
	p.warnOf(Caution, warning.Redundant, "this intention does not restrict requests, because whole connections are "+
		"allowed by %s. To allow only these requests, delete or narrow the wider intention", openedBy)
	p.warnOf(Caution, warning.Redundant,
		"this intention does not restrict access while the wider allow %s exists. To allow only these calls, delete "+
			"or narrow the wider intention",
		coveredBy)
}

func (p *plan) examineDeny(r *identity.Intention) {
	when, kind := "", LocksOut
	if r.Shadow {
		when, kind = "once enforced, ", Caution
	}
	if all := p.everybody(); r.From == all && r.To == all && len(r.HTTP) == 0 {
		p.warn(kind, warning.DeniesEverybody, "%sthis intention overrides every current and future allow, so all %s "+
			"are denied. You do not need a default deny, because calls that no intention allows are already denied",
			when, traffic(r))
	}
	related, _ := p.rulesOverlapping(r.From, r.To)
	var beats, onOtherPorts []string
	bites := false
	for _, o := range related {
		switch {
		case o.Action != identity.Allow, o.ID == r.ID && r.ID != "":
		case !intention.SharePort(r, o):
			onOtherPorts = append(onOtherPorts, ruleName(o))
		case intention.Covers(r, o):
			beats, bites = append(beats, ruleName(o)), true
		default:
			bites = true
		}
	}
	p.warnOf(Caution, warning.DenyOverrides, when+"this intention denies every call that is allowed by %s, because "+
		"a deny overrides an allow", beats)
	if len(r.HTTP) > 0 && len(r.Ports) == 0 {
		p.warn(Caution, warning.DeniesAllPorts, "this HTTP deny applies to every port, and also denies traffic that "+
			"is not HTTP, such as database connections. Limit it to the HTTP ports")
	}
	if bites {
		return
	}
	p.warnOf(Caution, warning.DeniesNothing, "this intention denies nothing that is allowed, because %s is for other "+
		"ports", onOtherPorts)
	p.examineSpelling(r.From, p.allowedNames(anybody, r.To, func(o *identity.Intention) identity.Pattern {
		return o.From
	}))
	p.examineSpelling(r.To, p.allowedNames(r.From, anybody, func(o *identity.Intention) identity.Pattern {
		return o.To
	}))
}

// allowedNames returns one name of each allow that overlaps the patterns.
func (p *plan) allowedNames(from, to identity.Pattern,
	name func(*identity.Intention) identity.Pattern) (out []identity.Pattern) {
	related, _ := p.rulesOverlapping(from, to)
	for _, o := range related {
		if o.Action == identity.Allow {
			out = append(out, name(o))
		}
	}
	return out
}

var usualMethods = []string{"", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"}

// examineRequests finds what other tools take for wildcards. Here it is plain text, so such a deny denies nothing.
func (p *plan) examineRequests(r *identity.Intention) {
	kind := Caution
	if r.Action == identity.Deny {
		kind = NoEffect
	}
	for _, m := range r.HTTP {
		if !slices.Contains(usualMethods, m.Method) {
			p.warn(Caution, warning.LiteralMatch,
				"%s is not a common HTTP method, and is matched literally. To match any method, leave it out. "+
					"If you meant a path, start it with /", m.Method)
		}
		if strings.Contains(m.Path, "{") || strings.Contains(m.Path, "/:") {
			p.warn(kind, warning.LiteralMatch, "path %.80q is matched literally. The only wildcard is a final /*",
				m.Path)
		}
		if slices.ContainsFunc(m.Headers, func(h identity.HeaderMatch) bool { return strings.Contains(h.Value, "*") }) {
			p.warn(kind, warning.LiteralMatch,
				"a * in a header value is matched literally. To match any value, leave the value out")
		}
	}
}
