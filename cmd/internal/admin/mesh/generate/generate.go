// Package generate derives narrow allow intentions from recorded traffic. It never generates an intention for a
// connection that the current intentions do not allow, so applying its result lets no new caller in.
package generate

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/api/words"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/intention"
)

// Why a call gets no intention. Each is the heading of a list in the file.
const (
	whyDenied    = "Denied calls"
	whyPlaintext = "Plaintext callers, which have no verified SPIFFE ID"
	whyOutside   = "Calls to destinations outside the mesh"
	whyFolded    = "Calls that were counted together (*), or whose IDs an intention cannot name exactly"
	whyWithdrawn = "Calls that were allowed earlier, but that the current intentions do not allow"
	whyLimited   = "Calls whose current intention is limited to certain HTTP requests or expires (keep that intention)"
)

// call is a source, a destination and a port.
type call struct {
	from, to string
	port     uint16
}

func (c call) String() string {
	return fmt.Sprintf("%s -> %s, port %s", c.from, c.to, words.TrafficPort(c.port))
}

// calls holds when each call was last seen.
type calls map[call]time.Time

func (all calls) add(c call, last time.Time) {
	if before, ok := all[c]; !ok || last.After(before) {
		all[c] = last
	}
}

func (all calls) sorted() []call {
	return slices.SortedFunc(maps.Keys(all), func(a, b call) int {
		return cmp.Or(cmp.Compare(a.to, b.to), cmp.Compare(a.from, b.from), cmp.Compare(a.port, b.port))
	})
}

// Observation is the traffic to some destinations during the time Since before Now.
type Observation struct {
	To      identity.Pattern
	Since   time.Duration
	Now     time.Time
	Traffic []identity.Traffic
	Needs   []callers.Need // of the plaintext callers in Traffic
	Gaps    []string       // what the members say is missing
}

// Result holds the calls that get an intention, and those that do not.
type Result struct {
	seen       Observation
	allowed    calls
	alsoDenied calls            // those of allowed that were denied at other times
	skipped    map[string]calls // by the reason
	suggested  []callers.Need   // written as comments, because an address proves nothing
}

// Run sorts the observed calls. current must include all intentions that apply to their destinations.
func Run(seen Observation, current []*identity.Intention) *Result {
	r := &Result{seen: seen, allowed: calls{}, alsoDenied: calls{}, skipped: map[string]calls{}}
	rules, served := newRules(current), map[call]bool{}
	for _, t := range seen.Traffic {
		from, to := words.TrafficEnds(&t.Flow)
		c := call{from, to, t.Port}
		why := cmp.Or(unusable(&t.Flow), rules.objection(c, seen.Now))
		if why == "" {
			r.allowed.add(c, t.Last)
			served[c] = served[c] || !t.Parsed
			continue
		}
		if r.skipped[why] == nil {
			r.skipped[why] = calls{}
		}
		r.skipped[why].add(c, t.Last)
	}
	for c, last := range r.skipped[whyDenied] {
		if served[c] {
			// A reviewer who found the call among those without an intention would think that it stays denied.
			r.alsoDenied[c] = last
			delete(r.skipped[whyDenied], c)
		} else {
			// A connection that is parsed as HTTP is recorded as allowed even if all its requests are denied.
			delete(r.allowed, c)
		}
	}
	if len(r.skipped[whyDenied]) == 0 {
		delete(r.skipped, whyDenied)
	}
	r.suggest(rules)
	return r
}

// suggest picks the needs that the file does not meet, and whose intention would not undo a deny or a limit.
func (r *Result) suggest(rules rules) {
	suggested := map[call]bool{}
	for _, need := range r.seen.Needs {
		c := call{need.From, need.To, need.Port}
		if _, allowed := r.allowed[c]; allowed || suggested[c] || need.From == "" {
			continue
		}
		if need.IsMissing(rules.all, r.seen.Now) || rules.objection(c, r.seen.Now) == "" {
			r.suggested, suggested[c] = append(r.suggested, need), true
		}
	}
}

// unusable returns why the record itself justifies no intention, or "".
func unusable(f *identity.Flow) string {
	switch {
	case f.Denied || f.Kind == identity.TrafficCut:
		return whyDenied
	case f.Kind == identity.TrafficOutside:
		return whyOutside
	case f.From == "":
		return whyPlaintext
	case f.Port == 0 || !callers.IsExactID(f.From) || !callers.IsExactID(f.To):
		return whyFolded
	}
	return ""
}

// rules holds the current intentions, and their allows in groups.
type rules struct {
	all    *intention.Set
	allows map[group]*intention.Set
}

// group names the allows for one source that have a limit, or those that have none.
type group struct {
	from    identity.Pattern
	limited bool
}

func newRules(current []*identity.Intention) rules {
	groups := map[group][]*identity.Intention{}
	for _, r := range current {
		if r.Action == identity.Allow {
			key := group{r.From, isLimited(r)}
			groups[key] = append(groups[key], r)
		}
	}
	x := rules{intention.NewSet(current), map[group]*intention.Set{}}
	for key, allows := range groups {
		x.allows[key] = intention.NewSet(allows)
	}
	return x
}

// isLimited reports whether an allow is limited to HTTP requests or in time. The expiry of an allow for the
// destination's whole trust domain does not count, because the generated intentions are meant to replace that allow.
func isLimited(r *identity.Intention) bool {
	wholeDomain := identity.PatternsOf(string(r.To))[0]
	return len(r.HTTP) > 0 || (!r.ExpiresAt.IsZero() && r.From != wholeDomain)
}

// objection returns why an intention for the call would undo somebody's decision, or "". A generated intention allows
// every request for ever, so it would give back access that was removed, and make a limit on the caller meaningless.
// The allows that name the caller most narrowly decide, because they remain when the wide allow is deleted.
func (x rules) objection(c call, now time.Time) string {
	query := intention.Query{From: c.from, To: c.to, Port: c.port}
	admits := func(s *intention.Set) bool { return s != nil && s.Decide(query, now).Verdict != intention.Denied }
	if !admits(x.all) {
		return whyWithdrawn
	}
	for _, from := range slices.Backward(identity.PatternsOf(c.from)) {
		if admits(x.allows[group{from: from}]) {
			return ""
		}
		if admits(x.allows[group{from: from, limited: true}]) {
			break
		}
	}
	return whyLimited
}
