package intention

import (
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// rule is an intention with its position in a Set, where the oldest comes first.
type rule struct {
	*identity.Intention
	rank int
}

func (r *rule) hasPort(port uint16) bool { return len(r.Ports) == 0 || slices.Contains(r.Ports, port) }

func older(a, b *rule) *rule {
	if a == nil || b != nil && b.rank < a.rank {
		return b
	}
	return a
}

// names maps exact names and prefixes of whole segments to values. A look-up costs one map access for each length of
// prefix that ends at a slash of the name, however many names there are.
type names[V any] struct {
	exact, below map[string]*V
	lengths      []int // of the keys of below, sorted
}

// at returns the value of a name or a prefix (without its final slash), and adds it if it is missing.
func (n *names[V]) at(name string, prefix bool) *V {
	m := &n.exact
	if prefix {
		m = &n.below
		if i, found := slices.BinarySearch(n.lengths, len(name)); !found {
			n.lengths = slices.Insert(n.lengths, i, len(name))
		}
	}
	if *m == nil {
		*m = map[string]*V{}
	}
	if (*m)[name] == nil {
		(*m)[name] = new(V)
	}
	return (*m)[name]
}

// each visits the values of the name and of its prefixes.
func (n *names[V]) each(name string, visit func(*V)) {
	if v := n.exact[name]; v != nil {
		visit(v)
	}
	for _, length := range n.lengths {
		if length >= len(name) {
			break
		}
		if name[length] == '/' {
			if v := n.below[name[:length]]; v != nil {
				visit(v)
			}
		}
	}
}

// The classes of rules that a decision tells apart. An allow with a path is also in the HTTP class.
const (
	tcpAllow = iota
	httpAllow
	pathAllow
	tcpDeny
	httpDeny
	classes
)

// byClass lists rules, the oldest first. A rule is left out if an older one of its class lasts at least as long.
type byClass []classed

type classed struct {
	*rule
	class int
}

func (l byClass) add(r *rule, class int) byClass {
	for _, o := range slices.Backward(l) {
		if o.class == class {
			if o.ExpiresAt.IsZero() || r.Expired(o.ExpiresAt) {
				return l
			}
			break
		}
	}
	return append(l, classed{r, class})
}

// pair holds the rules with the same source and destination patterns.
type pair struct {
	anyPort    byClass
	byPort     map[uint16]byClass
	anyPath    []httpMatch
	byPath     *names[[]httpMatch] // by folded path
	pathDenies []httpMatch         // for an ambiguous path, which may match those below its lead too
}

func (p *pair) addClass(r *rule, class int) {
	if r.Action != identity.Allow {
		class += tcpDeny
	}
	if len(r.Ports) == 0 {
		p.anyPort = p.anyPort.add(r, class)
	} else if p.byPort == nil {
		p.byPort = map[uint16]byClass{}
	}
	for _, port := range r.Ports {
		p.byPort[port] = p.byPort[port].add(r, class)
	}
}

func (p *pair) add(r *rule) {
	if len(r.HTTP) == 0 {
		p.addClass(r, tcpAllow)
		return
	}
	p.addClass(r, httpAllow)
	for _, match := range r.HTTP {
		m := newHTTPMatch(r, match)
		if m.path == "" {
			p.anyPath = append(p.anyPath, m)
			continue
		}
		if r.Action == identity.Allow {
			p.addClass(r, pathAllow)
		} else {
			p.pathDenies = append(p.pathDenies, m)
		}
		if p.byPath == nil {
			p.byPath = &names[[]httpMatch]{}
		}
		list := p.byPath.at(m.folded, false) // a prefix matches its own folder too
		*list = append(*list, m)
		if m.prefix {
			list = p.byPath.at(m.folded, true)
			*list = append(*list, m)
		}
	}
}

// index finds pairs by destination, then by source.
type index struct{ names[names[pair]] }

func (x *index) add(r *rule) {
	x.at(strings.CutSuffix(string(r.To), "/*")).at(strings.CutSuffix(string(r.From), "/*")).add(r)
}

// findings holds the oldest live rules that concern a query.
type findings struct {
	class       [classes]*rule // by names and port alone
	allow, deny *rule          // HTTP rules that match the request
}

func (x *index) search(q *Query, now time.Time, f *findings) {
	x.each(q.To, func(sources *names[pair]) {
		sources.each(q.From, func(p *pair) {
			f.addClasses(p.anyPort, now)
			f.addClasses(p.byPort[q.Port], now)
			if q.Request == nil {
				return
			}
			f.addMatches(p.anyPath, q, now)
			if q.Request.path == "" {
				f.addMatches(p.pathDenies, q, now)
			}
			if p.byPath != nil {
				p.byPath.each(q.Request.folded, func(list *[]httpMatch) { f.addMatches(*list, q, now) })
			}
		})
	})
}

func (f *findings) addClasses(list byClass, now time.Time) {
	for _, r := range list {
		if older(f.class[r.class], r.rule) == r.rule && !r.Expired(now) {
			f.class[r.class] = r.rule
		}
	}
}

func (f *findings) addMatches(list []httpMatch, q *Query, now time.Time) {
	for i := range list {
		m, best := &list[i], &f.deny
		if m.rule.Action == identity.Allow {
			best = &f.allow
		}
		if older(*best, m.rule) == m.rule && m.rule.hasPort(q.Port) && !m.rule.Expired(now) && m.matches(q.Request) {
			*best = m.rule
		}
	}
}
