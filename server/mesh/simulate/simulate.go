// Package simulate decides recorded traffic again, by the current rules and by changed ones. Records hold less than a
// proxy sees, so a result may be unknown. The package never reports "unchanged" for traffic that could change.
package simulate

import (
	"cmp"
	"context"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/intention"
)

// Why the records cannot tell.
const (
	whySource   = "there were too many sources to record separately"
	whyUnparsed = "the proxy did not parse these connections as HTTP, so their requests are unknown"
	whyHeaders  = "headers are not recorded"
	whyPattern  = "the record has only a pattern of the method or path"
)

// Unknown is the verdict where the records cannot tell.
const Unknown = "unknown"

// Outcome is a verdict with the rule that decides or, if it is Unknown, might decide.
type Outcome struct {
	Verdict string `json:"verdict"` // of package intention, or Unknown
	Rule    string `json:"rule,omitempty"`
}

// Finding is traffic that would change, or might.
type Finding struct {
	Kind   identity.TrafficKind `json:"kind"`
	From   string               `json:"from"`
	To     string               `json:"to"`
	Peer   string               `json:"peer,omitempty"` // an outside destination, or a plaintext caller
	Port   uint16               `json:"port"`
	Method string               `json:"method,omitempty"`
	Path   string               `json:"path,omitempty"`
	Before Outcome              `json:"before"`
	After  Outcome              `json:"after"`
	Why    string               `json:"why,omitempty"` // of an unknown result
	Count  uint64               `json:"count"`
	Last   time.Time            `json:"last"`
}

// Result lists what would be denied first, and then the most frequent.
type Result struct {
	Changes   []Finding `json:"changes"`
	Unknown   []Finding `json:"unknown"`
	Unchanged uint64    `json:"unchanged"` // connections and requests
	// Missing has the plaintext calls that will need an intention, and have none after the change.
	Missing []callers.Need `json:"missing,omitempty"`
}

// Change is a change of the rules. A replaced rule is both removed and added.
type Change struct {
	Current        []*identity.Intention
	Removed, Added []*identity.Intention
}

// Run decides the traffic with both sets of rules as they are at now. It fails only if ctx ends.
func Run(ctx context.Context, c Change, traffic []identity.Traffic, needs []callers.Need,
	now time.Time) (Result, error) {
	removed := map[string]bool{}
	for _, r := range c.Removed {
		removed[r.ID] = true
	}
	kept := slices.DeleteFunc(slices.Clone(c.Current), func(r *identity.Intention) bool { return removed[r.ID] })
	after, changed := append(kept, c.Added...), c.effective(now)
	s := &simulation{
		now: now, before: newRules(c.Current, now), after: newRules(after, now), changed: newRules(changed, now),
		outside: newOutsideRules(c.Current, after, changed), alone: map[*identity.Intention]*intention.Set{},
		future: newFutureIDs(needs),
	}
	res, sums := Result{Changes: []Finding{}, Unknown: []Finding{}}, map[Finding]Finding{}
	for _, t := range traffic {
		if ctx.Err() != nil {
			return res, ctx.Err()
		}
		findings := s.findings(&t.Flow)
		if len(findings) == 0 {
			res.Unchanged = min(res.Unchanged+t.Count, identity.MaxTrafficCount)
		}
		for _, key := range findings {
			sum := cmp.Or(sums[key], key)
			sum.Count = min(sum.Count+t.Count, identity.MaxTrafficCount)
			sum.Last = times.Later(sum.Last, t.Last)
			sums[key] = sum
		}
	}
	for _, need := range needs {
		if need.IsMissing(s.after.Set, now) {
			res.Missing = append(res.Missing, need)
		}
	}
	for _, f := range sums {
		if f.Why == "" {
			res.Changes = append(res.Changes, f)
		} else {
			res.Unknown = append(res.Unknown, f)
		}
	}
	slices.SortFunc(res.Changes, compareFindings)
	slices.SortFunc(res.Unknown, compareFindings)
	return res, nil
}

// effective returns the removed and added rules, without those whose replacement decides the same now.
func (c Change) effective(now time.Time) (out []*identity.Intention) {
	old := map[string]*identity.Intention{}
	for _, r := range c.Removed {
		old[r.ID] = r
	}
	for _, r := range c.Added {
		if o := old[r.ID]; o != nil && o.SameTraffic(r) && o.Action == r.Action && o.Shadow == r.Shadow &&
			o.Expired(now) == r.Expired(now) {
			delete(old, r.ID)
		} else {
			out = append(out, r)
		}
	}
	for _, r := range c.Removed {
		if old[r.ID] != nil {
			out = append(out, r)
		}
	}
	return out
}

func compareFindings(a, b Finding) int {
	rank := func(f Finding) int { return slices.Index([]string{intention.Denied.String()}, f.After.Verdict) }
	return cmp.Or(cmp.Compare(rank(b), rank(a)), cmp.Compare(b.Count, a.Count), cmp.Compare(a.To, b.To),
		cmp.Compare(a.From, b.From), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Kind, b.Kind),
		cmp.Compare(a.Peer, b.Peer),
		cmp.Compare(a.Path, b.Path), cmp.Compare(a.Method, b.Method), cmp.Compare(a.Before.Verdict, b.Before.Verdict))
}

// rules holds the rules that are enforced now.
type rules struct {
	*intention.Set
	byNames map[[2]identity.Pattern][]*identity.Intention // by source and destination; source Folded: all
}

func newRules(all []*identity.Intention, now time.Time) rules {
	x := rules{intention.NewSet(all), map[[2]identity.Pattern][]*identity.Intention{}}
	for _, r := range all {
		if !r.Shadow && !r.Expired(now) {
			for _, key := range [][2]identity.Pattern{{r.From, r.To}, {identity.Folded, r.To}} {
				x.byNames[key] = append(x.byNames[key], r)
			}
		}
	}
	return x
}

// concerning returns the rules whose names and ports may match the flow.
func (x rules) concerning(f *identity.Flow) (out []*identity.Intention) {
	sources := identity.PatternsOf(f.From)
	for _, to := range identity.PatternsOf(f.To) {
		for _, from := range sources {
			for _, r := range x.byNames[[2]identity.Pattern{from, to}] {
				if f.Port == 0 || len(r.Ports) == 0 || slices.Contains(r.Ports, f.Port) {
					out = append(out, r)
				}
			}
		}
	}
	return out
}

type simulation struct {
	now                    time.Time
	before, after, changed rules
	outside                outsideRules
	future                 futureIDs
	alone                  map[*identity.Intention]*intention.Set // each rule as a set of its own, made on demand
}

// The denials that rules cause. Other denials, such as for a limit, stay whatever the rules say.
var ruleReasons = []string{
	"", identity.Folded, intention.ReasonDenied, intention.ReasonNoRule, intention.ReasonNotHTTP,
	intention.ReasonAmbiguous,
}

// judge returns false if the change does not affect the flow.
func (s *simulation) judge(f *identity.Flow) (Finding, bool) {
	if f.Kind == identity.TrafficOutside {
		return s.judgeOutside(f)
	}
	out := Finding{Kind: f.Kind, From: f.From, To: f.To, Port: f.Port, Method: f.Method, Path: f.Path}
	changed, q := s.changed.concerning(f), intention.Query{From: f.From, To: f.To, Port: f.Port}
	switch {
	case len(changed) == 0, f.Denied && !slices.Contains(ruleReasons, f.Reason):
		return out, false
	case f.From == identity.Folded:
		out.Before, out.After, out.Why = recorded(f), Outcome{Unknown, changed[0].ID}, whySource
		return out, true
	case f.Reason == intention.ReasonNotHTTP, f.Kind == identity.TrafficRequest && f.Method == "":
		q.Request = &intention.Request{}
	case f.Kind == identity.TrafficRequest:
		return s.judgeRequests(f, changed, out)
	}
	before, after := s.before.Decide(q, s.now), s.after.Decide(q, s.now)
	out.Before, out.After = Outcome{before.Verdict.String(), before.RuleID()},
		Outcome{after.Verdict.String(), after.RuleID()}
	if after.Verdict == intention.PerRequest && !f.Parsed {
		out.Why = whyUnparsed
		if before.Verdict != intention.Denied {
			out.After.Rule = changed[0].ID
		}
		return out, true
	}
	if f.Parsed && before.Verdict != intention.Denied && after.Verdict != intention.Denied {
		return out, false // the connections stay, and their requests have records of their own
	}
	return out, before.Verdict != after.Verdict
}

func recorded(f *identity.Flow) Outcome {
	if f.Denied {
		return Outcome{intention.Denied.String(), f.Rule}
	}
	return Outcome{intention.Allowed.String(), f.Rule}
}
