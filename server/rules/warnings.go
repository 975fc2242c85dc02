package rules

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

const (
	// maxCompared is how many rules of each pair of patterns a warning considers. It bounds the cost of a write.
	maxCompared = 1000
	// maxNamed is how many rules or agents a warning or status names.
	maxNamed = 5
)

// relations lists the enforced rules that affect a rule, among those whose names are the same or wider.
type relations struct {
	beatenBy    []string // denies that cover all of this allow
	limitedBy   []string // denies that cover a part of it
	openedBy    []string // allows of whole connections on a port of this HTTP allow
	contradicts []string // allows of which this deny covers all
}

func (s *Service) relationsOf(r *identity.Intention) (out relations) {
	now := s.cfg.Now()
	for _, o := range s.cfg.State.IntentionsBetween(string(r.From), string(r.To), maxCompared) {
		var list *[]string
		switch {
		case o.ID == r.ID || o.Shadow || o.Expired(now) || !sharePort(r, o):
		case r.Action == identity.Deny:
			if o.Action == identity.Allow && covers(r, o) {
				list = &out.contradicts
			}
		case o.Action == identity.Allow:
			if len(r.HTTP) > 0 && len(o.HTTP) == 0 {
				list = &out.openedBy
			}
		case covers(o, r):
			list = &out.beatenBy
		case shareRequest(r, o):
			list = &out.limitedBy
		}
		if list != nil && len(*list) < maxNamed {
			*list = append(*list, o.ID)
		}
	}
	return out
}

// warnings says where a rule does something other than its author probably expects.
func (s *Service) warnings(r *identity.Intention) (out []string) {
	name := func(format string, ids []string) {
		if len(ids) > 0 {
			out = append(out, fmt.Sprintf(format, strings.Join(ids, ", ")))
		}
	}
	if r.Expired(s.cfg.Now()) {
		return []string{"it has expired and decides nothing"}
	}
	others := s.relationsOf(r)
	name("it allows nothing: all that it matches is denied by %s, and deny wins", others.beatenBy)
	name("a part of what it matches is denied by %s, and deny wins", others.limitedBy)
	name("it restricts nothing where whole connections are allowed by %s: "+
		"delete or narrow that to allow only these requests", others.openedBy)
	if r.Shadow {
		name("once enforced, it denies all that is allowed by %s, because deny wins", others.contradicts)
	} else {
		name("it denies all that is allowed by %s, because deny wins", others.contradicts)
	}
	if r.Action == identity.Deny && len(r.HTTP) > 0 && len(r.Ports) == 0 {
		out = append(out, "an HTTP deny also denies whatever is not HTTP, and this one applies to every port, "+
			"such as a database's: name the HTTP ports")
	}
	if r.Action == identity.Allow {
		out = append(out, s.sourceWarnings(string(r.From))...)
	}
	return out
}

// sourceWarnings warns of a source whose certificates no proxy can verify.
func (s *Service) sourceWarnings(from string) []string {
	td, _, _ := strings.Cut(strings.TrimPrefix(from, "spiffe://"), "/")
	if s.cfg.State.Federated(td) != nil || td == s.cfg.TrustDomain.Name() {
		return nil
	}
	return []string{"there is no federation with " + td + ", so proxies refuse its certificates whatever the rules say"}
}

func sharePort(a, b *identity.Intention) bool {
	return len(a.Ports) == 0 || len(b.Ports) == 0 ||
		slices.ContainsFunc(a.Ports, func(p uint16) bool { return slices.Contains(b.Ports, p) })
}

func shareRequest(a, b *identity.Intention) bool {
	for _, x := range a.HTTP {
		for _, y := range b.HTTP {
			if (x.Method == "" || y.Method == "" || x.Method == y.Method) &&
				(coversPath(x.Path, y.Path) || coversPath(y.Path, x.Path)) {
				return true
			}
		}
	}
	return len(a.HTTP) == 0 || len(b.HTTP) == 0
}

// covers reports whether a matches all that b matches. It may miss a different spelling of a path.
func covers(a, b *identity.Intention) bool {
	return a.From.Matches(string(b.From)) && a.To.Matches(string(b.To)) &&
		coversEach(a.Ports, b.Ports, func(x, y uint16) bool { return x == y }) &&
		coversEach(a.HTTP, b.HTTP, coversMatch)
}

// coversEach compares two lists of alternatives. An empty list stands for everything.
func coversEach[T any](a, b []T, covers func(x, y T) bool) bool {
	missed := func(y T) bool { return !slices.ContainsFunc(a, func(x T) bool { return covers(x, y) }) }
	return len(a) == 0 || len(b) > 0 && !slices.ContainsFunc(b, missed)
}

func coversMatch(a, b identity.HTTPMatch) bool {
	for _, h := range a.Headers {
		implies := func(o identity.HeaderMatch) bool { return o == h || o.Name == h.Name && h.Value == "" }
		if !slices.ContainsFunc(b.Headers, implies) {
			return false
		}
	}
	return (a.Method == "" || a.Method == b.Method) && coversPath(a.Path, b.Path)
}

func coversPath(a, b string) bool { return a == "" || identity.Pattern(a).Matches(b) }
