package simulate

import (
	"cmp"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// A recorded flow stands for many requests. This file finds out whether a rule matches all, some or none of them, by
// asking the evaluator about two kinds of request: the least likely to match, and the most likely.

// judgeRequests is judge for a flow of requests.
func (s *simulation) judgeRequests(f *identity.Flow, changed []*identity.Intention, out Finding) (Finding, bool) {
	if !slices.ContainsFunc(changed, func(r *identity.Intention) bool {
		all, doubt := s.matches(r, f)
		return all || doubt != ""
	}) {
		return out, false
	}
	var doubt string
	out.Before, doubt = s.decideRequests(s.before, f)
	out.After, out.Why = s.decideRequests(s.after, f)
	if doubt != "" {
		// The proxy saw the whole request. If its verdict is the new one, the rules may still have changed since.
		if was := recorded(f); was.Verdict != out.After.Verdict {
			out.Before = was
		} else {
			out.Why = doubt
		}
	}
	return out, out.Why != "" || out.Before.Verdict != out.After.Verdict
}

// decideRequests returns the outcome of all of the flow's requests, or why they may differ.
func (s *simulation) decideRequests(x rules, f *identity.Flow) (_ Outcome, why string) {
	type doubted struct{ rule, why string }
	sure, unsure := map[identity.Action]string{}, map[identity.Action]doubted{}
	for _, r := range x.concerning(f) {
		if all, doubt := s.matches(r, f); all {
			sure[r.Action] = cmp.Or(sure[r.Action], r.ID)
		} else if doubt != "" {
			unsure[r.Action] = doubted{r.ID, doubt}
		}
	}
	switch {
	case sure[identity.Deny] != "", sure[identity.Allow] == "" && unsure[identity.Allow].why == "":
		return Outcome{intention.Denied.String(), sure[identity.Deny]}, ""
	case sure[identity.Allow] != "" && unsure[identity.Deny].why == "":
		return Outcome{intention.Allowed.String(), sure[identity.Allow]}, ""
	}
	d := cmp.Or(unsure[identity.Deny], unsure[identity.Allow])
	return Outcome{Unknown, d.rule}, d.why
}

// matches reports whether the rule matches all of the flow's requests. If it may match some, doubt says why.
func (s *simulation) matches(r *identity.Intention, f *identity.Flow) (all bool, doubt string) {
	if len(r.HTTP) == 0 {
		return true, ""
	}
	if s.alone[r] == nil {
		s.alone[r] = intention.NewSet([]*identity.Intention{r})
	}
	try := func(method, path string, headers []identity.HeaderMatch) bool {
		host, header := "", map[string][]string{}
		for _, h := range headers {
			if header[h.Name] = []string{cmp.Or(h.Value, "any")}; h.Name == "host" {
				host = header[h.Name][0]
			}
		}
		q := intention.Query{
			From: f.From, To: f.To, Port: f.Port, Request: new(intention.NewRequest(method, path, host, header)),
		}
		return s.alone[r].Decide(q, s.now).Rule != nil
	}
	method, paths := cmp.Or(f.Method, identity.Folded), []string{f.Path}
	if f.Reason == intention.ReasonAmbiguous || !strings.HasPrefix(f.Path, "/") {
		// The path may have been any: one whose leading segments settle a rule, or one that settles none.
		paths = []string{"/**", "/../"}
	}
	// No rule names a star, so a rule that matches the stars as they stand matches whatever they replaced.
	if !slices.ContainsFunc(paths, func(path string) bool { return !try(method, path, nil) }) {
		return true, ""
	}
	for _, m := range r.HTTP {
		method := method
		if method == identity.Folded {
			method = cmp.Or(m.Method, method)
		}
		for _, path := range paths {
			if path = fillPath(path, m.Path); try(method, path, nil) {
				return false, whyPattern
			} else if len(m.Headers) > 0 && try(method, path, m.Headers) {
				return false, whyHeaders
			}
		}
	}
	return false, ""
}

// fillPath replaces the stars of a recorded path by what a rule's path has in their place.
func fillPath(pattern, rulePath string) string {
	segments, want := strings.Split(pattern, "/"), strings.Split(rulePath, "/")
	for i, segment := range segments {
		switch {
		case segment != "*" && segment != "**":
		case i >= len(want) || want[i] == "" && i < len(segments)-1:
			segments[i] = "%20" // a deny ignores spaces at the end
		case segment == "*":
			segments[i] = want[i]
		default:
			segments[i] = strings.Join(want[i:], "/")
		}
	}
	return strings.Join(segments, "/")
}
