package simulate

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

// Why the records of a connection to the outside cannot tell.
const (
	whyService    = "the record does not say which Services the destination belongs to"
	whyMode       = "this applies only while the caller's namespace is in strict mode"
	whyAnnotation = "without an intention, the caller's annotation " + mesh.AnnotationOutside + " decides"
)

const dnsPort = 53 // needs no annotation

// outsideRules holds the rules that count for Services outside the mesh.
type outsideRules struct {
	before, after *intention.Set
	changed       []*identity.Intention
}

func newOutsideRules(before, after, changed []*identity.Intention) outsideRules {
	counting := func(all []*identity.Intention) []*identity.Intention {
		return slices.DeleteFunc(slices.Clone(all), func(r *identity.Intention) bool { return !mesh.CountsOutside(r) })
	}
	return outsideRules{intention.NewSet(counting(before)), intention.NewSet(counting(after)), counting(changed)}
}

// judgeOutside is judge for connections to the outside. A strict pod may make one if its annotation or a rule allows it
// and no rule denies it.
func (s *simulation) judgeOutside(f *identity.Flow) (Finding, bool) {
	from, to := mesh.Ends(f)
	out := Finding{Kind: f.Kind, From: from, To: string(to), Peer: f.Peer, Port: f.Port}
	i := slices.IndexFunc(s.outside.changed, func(r *identity.Intention) bool {
		return !r.Shadow && !r.Expired(s.now) && r.From.Matches(from) &&
			(r.To.Matches(string(to)) || to.Matches(string(r.To))) &&
			(f.Port == 0 || len(r.Ports) == 0 || slices.Contains(r.Ports, f.Port))
	})
	if i < 0 {
		return out, false
	}
	if strings.HasSuffix(out.To, "*") {
		out.Before, out.After, out.Why = recorded(f), Outcome{Unknown, s.outside.changed[i].ID}, whyService
		return out, true
	}
	q := intention.Query{From: from, To: out.To, Port: f.Port, Request: &intention.Request{}} // as if not HTTP
	var doubt string
	out.Before, doubt = whenStrict(s.outside.before.Decide(q, s.now), f)
	after := s.outside.after.Decide(q, s.now)
	out.After, out.Why = whenStrict(after, f)
	if f.ShadowDenied && !f.Denied && out.Before.Rule == "" && after.Rule != nil && after.Verdict == intention.Denied {
		// With permissive egress, a strict pod makes the call although nothing lists it, and the deny would end that.
		out.Before.Verdict = intention.Allowed.String()
	}
	switch {
	case out.Why != "":
	case doubt != "":
		out.Why = doubt
	case out.Before.Verdict == out.After.Verdict:
		return out, false
	case !f.Denied: // only a denial shows that the pod is strict
		out.Why = whyMode
	}
	return out, true
}

// whenStrict returns what a strict pod would do with the flow, or why that is unknown.
func whenStrict(d intention.Decision, f *identity.Flow) (_ Outcome, why string) {
	switch {
	case d.Rule != nil:
		return Outcome{d.Verdict.String(), d.RuleID()}, ""
	case f.Port == dnsPort:
		return Outcome{Verdict: intention.Allowed.String()}, ""
	case f.Rule != "" || f.ShadowRule != "":
		return Outcome{Verdict: Unknown}, whyAnnotation
	case f.Denied || f.ShadowDenied: // no rule decided, so the annotation did
		return Outcome{Verdict: intention.Denied.String()}, ""
	}
	return Outcome{Verdict: intention.Allowed.String()}, ""
}
