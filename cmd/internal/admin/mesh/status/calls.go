package status

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/intention"
)

// route is who called whom.
type route struct {
	from, to, peer string
	outside        bool
	port           uint16
	http           string
}

// row is what makes a Call of its own.
type row struct {
	route
	denied, strictDenies bool
	reason               string
}

// sum is a Call that may stand in several namespaces.
type sum struct {
	Call
	span
}

// span is the time of some records.
type span struct{ first, last time.Time }

func (s span) with(t *identity.Traffic) span {
	if s.first.IsZero() || t.First.Before(s.first) {
		s.first = t.First
	}
	s.last = times.Later(s.last, t.Last)
	return s
}

const (
	allowedSince = "allowed since"
	settleTime   = 10 * time.Minute // for which a call that passed before its last denial must have passed again
)

func routeOf(f *identity.Flow) route {
	r := route{from: f.From, to: f.To, peer: f.Peer, outside: f.Kind == identity.TrafficOutside, port: f.Port}
	if f.Kind == identity.TrafficRequest && f.Peer == "" {
		r.http = strings.TrimSpace(f.Method + " " + f.Path)
	}
	return r
}

func rowOf(f *identity.Flow) row {
	r := row{route: routeOf(f), denied: f.Denied}
	if f.Denied {
		r.reason = f.Reason
	} else {
		r.http, r.strictDenies = "", f.Peer != "" && (!r.outside || f.ShadowDenied)
	}
	return r
}

// addUp merges the records into rows. It marks a denial that the same call has outlived.
func addUp(traffic []identity.Traffic) map[row]*sum {
	sums, passed := map[row]*sum{}, map[route]span{}
	byRule, listed, unruled := map[route]span{}, map[route]span{}, map[route]span{}
	for _, t := range traffic {
		byRules := t.Reason == intention.ReasonDenied || t.Reason == intention.ReasonNoRule
		if t.Kind == identity.TrafficCut && !byRules && t.Peer == "" {
			continue // a proxy has stopped, or an SVID has ended
		}
		r := rowOf(&t.Flow)
		if sums[r] == nil {
			sums[r] = &sum{Call: Call{
				Port: r.port, HTTP: r.http, Denied: r.denied, Reason: r.reason, StrictDenies: r.strictDenies,
			}}
		}
		sums[r].add(&t)

		at, allowed := routeOf(&t.Flow), !r.denied && !r.strictDenies
		if allowed {
			passed[at] = passed[at].with(&t)
		}
		if allowed && t.Rule != "" {
			byRule[at] = byRule[at].with(&t)
		} else if allowed {
			listed[at] = listed[at].with(&t)
		}
		if t.Rule == "" && t.ShadowRule == "" {
			unruled[at] = unruled[at].with(&t)
		}
	}
	for r, s := range sums {
		// Pods or headers may differ, so a call that is allowed and denied by turns must not pass for settled.
		p := passed[r.route]
		s.passed, s.passedByRule, s.unruled = p, byRule[r.route].last.After(s.last), unruled[r.route].last
		s.firstListed = listed[r.route].first
		if (r.denied || r.strictDenies) && (p.first.After(s.last) || p.last.Sub(s.last) > settleTime) {
			s.Settled = allowedSince
		}
	}
	return sums
}

func (s *sum) add(t *identity.Traffic) {
	switch t.Kind {
	case identity.TrafficOpen: // counted when it was made
	case identity.TrafficRequest:
		s.Requests = min(s.Requests+t.Count, identity.MaxTrafficCount)
	default:
		s.Connections = min(s.Connections+t.Count, identity.MaxTrafficCount)
	}
	if t.Kind == identity.TrafficConnection && t.Last.After(s.opened) {
		s.opened = t.Last
	}
	s.span = s.with(t)
	if t.Kind == identity.TrafficOutside && !t.Denied && !t.ShadowDenied && t.Rule == "" {
		s.unsure = s.unsure || t.Peer == identity.Folded || t.ShadowRule != ""
	}
	s.Last = s.last
	rule := t.Rule
	if s.StrictDenies {
		rule = t.ShadowRule
	}
	if rule != "" && t.Last.After(s.ruled) {
		s.ruled = t.Last
	}
	if i, found := slices.BinarySearch(s.Rules, rule); rule != "" && !found {
		s.Rules = slices.Insert(s.Rules, i, rule)
	}
}

// distribute gives each namespace its calls. It returns the IDs of no known namespace that strict mode would affect.
func (x *index) distribute(traffic []identity.Traffic, namespaces []*Namespace) (strays []string) {
	shown := map[string][]*Namespace{}
	for _, n := range namespaces {
		shown[n.Name] = append(shown[n.Name], n)
	}
	for r, s := range addUp(traffic) {
		caller := r.peer
		if r.outside {
			caller = ""
		}
		homes, known := x.homes(r.to, caller, shown)
		if !known && r.strictDenies && s.Settled == "" {
			strays = append(strays, r.to)
		}
		for _, n := range homes {
			if n.RecordsSince.IsZero() || s.first.Before(n.RecordsSince) {
				n.RecordsSince = s.first
			}
		}
		if len(homes) == 0 { // a call stands under its destination if that is on the page, and else under its caller
			homes, _ = x.homes(r.from, "", shown)
		}
		for _, n := range homes {
			x.addCall(n, r, s.Call)
		}
	}
	for _, n := range namespaces {
		for _, calls := range [][]*Call{n.Calls, n.Denied, n.Plain, n.Outside} {
			slices.SortFunc(calls, compareCalls)
		}
	}
	slices.Sort(strays)
	return slices.Compact(strays)
}

func (x *index) addCall(n *Namespace, r row, c Call) {
	switch {
	case r.outside:
		c.From, c.FromID, c.To = x.name(r.to), r.to, r.peer
		c.Settled = x.settledOutside(n, &c)
		n.Outside = append(n.Outside, &c)
		return
	case r.peer != "":
		c.From, c.To, c.ToID = r.peer, x.name(r.to), r.to
		c.Settled = x.settledPlain(n, &c)
		n.Plain = append(n.Plain, &c)
		return
	}
	c.From, c.FromID, c.To, c.ToID = x.name(r.from), r.from, x.name(r.to), r.to
	if !r.denied {
		n.Calls = append(n.Calls, &c)
		return
	}
	if r.reason == intention.ReasonNoRule && c.Settled == "" {
		c.Command = allowCommand(r.from, r.to, r.port, r.http)
	}
	n.Denied = append(n.Denied, &c)
}

// compareCalls puts first what needs attention, and names before addresses, because a table shows only its first rows.
func compareCalls(a, b *Call) int {
	rank := func(c *Call) (n int) {
		if c.Settled != "" || !c.Denied && !c.StrictDenies {
			n = 2
		}
		if isAddress(c.From) || isAddress(c.To) {
			n++
		}
		return n
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To),
		cmp.Compare(a.Port, b.Port), cmp.Compare(a.HTTP, b.HTTP), cmp.Compare(a.Reason, b.Reason),
		cmp.Compare(a.FromID, b.FromID), cmp.Compare(a.ToID, b.ToID), a.Last.Compare(b.Last))
}

func isAddress(peer string) bool { return (&identity.Flow{Peer: peer}).PeerIsAddress() }

// allowCommand returns the command that allows a call, or nothing if the record is too coarse for one.
func allowCommand(from, to string, port uint16, request string) string {
	command := callers.Need{From: from, To: to, Port: port}.Command()
	if command == "" || request == "" {
		return command
	}
	method, path, _ := strings.Cut(request, " ")
	if before, _, starred := strings.Cut(path, "/*"); starred {
		path = before + "/*" // a rule has a star only at its end
	}
	const safe = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~/%:@+=,"
	if method == "" || !strings.HasPrefix(path, "/") || strings.Trim(method+strings.TrimSuffix(path, "*"), safe) != "" {
		return ""
	}
	rule := identity.Intention{
		From: identity.Pattern(from), To: identity.Pattern(to), Action: identity.Allow,
		HTTP: []identity.HTTPMatch{{Method: method, Path: path}},
	}
	if _, err := identity.NormalizeIntention(spiffeid.RequireFromString(to).TrustDomain(), rule); err != nil {
		return ""
	}
	return command + " --http '" + method + " " + path + "'"
}
