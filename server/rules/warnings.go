package rules

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
	"countersign.io/countersign/mesh"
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
		case o.ID == r.ID || o.Shadow || o.Expired(now) || !intention.SharePort(r, o):
		case mesh.IsOutside(string(r.To)) && !mesh.CountsOutside(o):
		case r.Action == identity.Deny:
			if o.Action == identity.Allow && intention.Covers(r, o) {
				list = &out.contradicts
			}
		case o.Action == identity.Allow:
			if len(r.HTTP) > 0 && len(o.HTTP) == 0 {
				list = &out.openedBy
			}
		case intention.Covers(o, r):
			list = &out.beatenBy
		case intention.ShareRequest(r, o):
			list = &out.limitedBy
		}
		if list != nil && len(*list) < maxNamed {
			*list = append(*list, o.ID)
		}
	}
	return out
}

// warnings says where a rule does something other than its author probably expects.
func (s *Service) warnings(r *identity.Intention, others relations) (out []string) {
	name := func(format string, ids []string) {
		if len(ids) > 0 {
			out = append(out, fmt.Sprintf(format, strings.Join(ids, ", ")))
		}
	}
	if r.Expired(s.cfg.Now()) {
		return []string{"it has expired and decides nothing"}
	}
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
	return append(out, literalWarnings(r.HTTP)...)
}

// sourceWarnings warns of a source whose certificates no proxy can verify.
func (s *Service) sourceWarnings(from string) []string {
	td, _, _ := strings.Cut(strings.TrimPrefix(from, "spiffe://"), "/")
	if s.cfg.State.Federated(td) != nil || td == s.cfg.TrustDomain.Name() {
		return nil
	}
	return []string{"there is no federation with " + td + ", so proxies refuse its certificates whatever the rules say"}
}

var usualMethods = []string{"", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"}

// literalWarnings finds what other tools take for wildcards. Here it is plain text, so such a deny denies nothing.
func literalWarnings(matches []identity.HTTPMatch) (out []string) {
	for _, m := range matches {
		if !slices.Contains(usualMethods, m.Method) {
			out = append(out, m.Method+" is no usual method, and matches only itself: leave it out to match any")
		}
		if strings.Contains(m.Path, "{") || strings.Contains(m.Path, "/:") {
			out = append(out, fmt.Sprintf("path %.80q is taken literally: the only wildcard is a final /*", m.Path))
		}
		if slices.ContainsFunc(m.Headers, func(h identity.HeaderMatch) bool { return strings.Contains(h.Value, "*") }) {
			out = append(out, "a star in a header's value is taken literally: leave out the value to match any")
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}
