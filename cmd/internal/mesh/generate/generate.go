// Package generate derives narrow allow intentions from recorded traffic. It never generates an intention for a
// connection that the current intentions do not allow, so applying its result lets no new caller in.
package generate

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api/words"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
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
	Gaps    []string // what the members say is missing
}

// Result holds the calls that get an intention, and those that do not.
type Result struct {
	seen    Observation
	allowed calls
	skipped map[string]calls // by the reason
}

// Run sorts the observed calls. current must include all intentions that apply to their destinations.
func Run(seen Observation, current []*identity.Intention) *Result {
	r := &Result{seen: seen, allowed: calls{}, skipped: map[string]calls{}}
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
	// A connection that is parsed as HTTP is recorded as allowed even if all its requests are denied.
	for c := range r.skipped[whyDenied] {
		if !served[c] {
			delete(r.allowed, c)
		}
	}
	return r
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
	case f.Port == 0 || !isExactID(f.From) || !isExactID(f.To):
		return whyFolded
	}
	return ""
}

// isExactID rejects an ID without a path too, because in an intention that means the whole trust domain.
func isExactID(text string) bool {
	id, err := spiffeid.FromString(text)
	return err == nil && id.Path() != ""
}

// rules holds the current intentions, and three subsets of their allows.
type rules struct {
	all          *intention.Set
	connections  *intention.Set // not limited to HTTP requests
	ownLimited   *intention.Set // for one caller, and limited to HTTP requests or in time
	ownUnlimited *intention.Set // the others for one caller
}

func newRules(current []*identity.Intention) rules {
	var connections, ownLimited, ownUnlimited []*identity.Intention
	for _, r := range current {
		if r.Action != identity.Allow {
			continue
		}
		if len(r.HTTP) == 0 {
			connections = append(connections, r)
		}
		switch {
		case strings.HasSuffix(string(r.From), "*"):
		case len(r.HTTP) > 0 || !r.ExpiresAt.IsZero():
			ownLimited = append(ownLimited, r)
		default:
			ownUnlimited = append(ownUnlimited, r)
		}
	}
	return rules{
		intention.NewSet(current), intention.NewSet(connections),
		intention.NewSet(ownLimited), intention.NewSet(ownUnlimited),
	}
}

// objection returns why an intention for the call would undo somebody's decision, or "". A generated intention allows
// every request for ever, so it would give back access that was removed, and make a limit on the caller meaningless.
func (x rules) objection(c call, now time.Time) string {
	admits := func(s *intention.Set) bool {
		return s.Decide(intention.Query{From: c.from, To: c.to, Port: c.port}, now).Verdict != intention.Denied
	}
	switch {
	case !admits(x.all):
		return whyWithdrawn
	case !admits(x.connections), admits(x.ownLimited) && !admits(x.ownUnlimited):
		return whyLimited
	}
	return ""
}
