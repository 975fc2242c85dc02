package consul

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/identity"
)

// maxPermissions limits the work for one source, in which each triple of permissions may be compared.
const maxPermissions = 256

// requests is a set of HTTP requests in Consul's terms.
type requests struct {
	method  string // empty: any
	path    string
	prefix  bool              // of characters, not of segments
	headers map[string]string // an empty value matches any
	// unknown names a further condition that we cannot evaluate. The set is then an unknown part of what the other
	// fields describe.
	unknown string
}

type permission struct {
	allow bool
	requests
}

func (r requests) String() string {
	text := cmp.Or(r.method, "any method") + " " + r.path
	if r.prefix {
		text += "..."
	}
	return fmt.Sprintf("%.200s", text)
}

func (r requests) coversPath(o requests) bool {
	return r.prefix && strings.HasPrefix(o.path, r.path) || !o.prefix && r.path == o.path
}

// covers reports whether every request of o is certainly in r.
func (r requests) covers(o requests) bool {
	for name, value := range r.headers {
		if theirs, ok := o.headers[name]; !ok || value != "" && value != theirs {
			return false
		}
	}
	return r.unknown == "" && (r.method == "" || r.method == o.method) && r.coversPath(o)
}

// intersect returns the requests that are in both sets, and false if there certainly are none.
func (r requests) intersect(o requests) (requests, bool) {
	both := r
	if r.coversPath(o) {
		both = o
	} else if !o.coversPath(r) {
		return both, false
	}
	differ := func(a, b string) bool { return a != "" && b != "" && a != b }
	if differ(r.method, o.method) {
		return both, false
	}
	both.method, both.unknown = cmp.Or(r.method, o.method), cmp.Or(r.unknown, o.unknown)
	both.headers = map[string]string{}
	maps.Copy(both.headers, r.headers)
	for name, value := range o.headers {
		if differ(value, r.headers[name]) {
			return both, false
		}
		both.headers[name] = cmp.Or(value, r.headers[name])
	}
	return both, true
}

// partial reports whether the set has a prefix that ends inside a segment, as /v1 does in /v10.
func (r requests) partial() bool { return r.prefix && !strings.HasSuffix(r.path, "/") }

// wholeSegments replaces each partial prefix by its path and by all that is below it.
func wholeSegments(list []permission) (whole []permission) {
	for _, p := range list {
		if p.partial() {
			exact := p
			exact.prefix, p.path = false, p.path+"/"
			whole = append(whole, exact)
		}
		whole = append(whole, p)
	}
	return whole
}

// matches returns our form of the set. Of a partial prefix it has only the whole segment.
func (r requests) matches() ([]identity.HTTPMatch, error) {
	if r.unknown != "" {
		return nil, errors.New("intentions cannot express " + r.unknown)
	}
	if strings.ContainsAny(r.path, "*%") { // which would mean a wildcard and an escape
		return nil, errors.New("intentions cannot express a path with * or %")
	}
	paths := []string{r.path}
	if r.partial() {
		paths = append(paths, r.path+"/*")
	} else if r.prefix {
		paths[0] += "*"
	}
	var headers []identity.HeaderMatch
	for _, name := range slices.Sorted(maps.Keys(r.headers)) {
		if strings.TrimSpace(r.headers[name]) != r.headers[name] {
			return nil, errors.New("intentions cannot express spaces around a header's value")
		}
		headers = append(headers, identity.HeaderMatch{Name: name, Value: r.headers[name]})
	}
	probe := identity.Intention{From: "spiffe://td/a", To: "spiffe://td/b", Action: identity.Allow}
	for _, path := range paths {
		probe.HTTP = append(probe.HTTP, identity.HTTPMatch{Method: r.method, Path: path, Headers: headers})
	}
	probe, err := identity.NormalizeIntention(spiffeid.RequireTrustDomainFromString("td"), probe)
	return probe.HTTP, err
}

// effect is what one intention of Consul does, in a form in which a deny wins. The zero value allows nothing.
type effect struct {
	all            bool // allows whole connections
	allows, denies []identity.HTTPMatch
}

func (e effect) none() bool { return !e.all && len(e.allows) == 0 }

// flatten translates permissions, of which the first that matches decides, and otherwise the default. It returns why it
// left out some of what they allow.
func flatten(list []permission, defaultAllow bool) (e effect, lost []string) {
	if defaultAllow {
		list = append(slices.Clone(list), permission{true, requests{path: "/", prefix: true}})
	}
	for i, p := range list {
		if !p.allow || slices.ContainsFunc(list[:i], func(o permission) bool { return o.covers(p.requests) }) {
			continue
		}
		allows, err := p.matches()
		var denies []identity.HTTPMatch
		if err == nil {
			denies, err = exceptions(list[:i], p.requests)
		}
		switch {
		case err != nil:
			lost = append(lost, fmt.Sprintf("cannot import the allow of %s: %s", p, importer.Reason(err)))
			continue
		case p.partial():
			lost = append(lost, fmt.Sprintf("Countersign matches whole path segments, so %.200[1]s and %.200[1]s/* "+
				"are allowed, but not a path such as %.200[1]sx. To accept that, add --whole-segments", p.path))
		case defaultAllow && i == len(list)-1:
			e.all, allows = true, nil
		}
		e.allows, e.denies = append(e.allows, allows...), append(e.denies, denies...)
	}
	if e.all {
		e.allows = nil
	}
	return e, lost
}

// exceptions returns the denies that take out of an allow what the permissions before it deny.
func exceptions(before []permission, allow requests) (denies []identity.HTTPMatch, err error) {
	for i, deny := range before {
		both, overlap := deny.intersect(allow)
		if deny.allow || !overlap ||
			slices.ContainsFunc(before[:i], func(first permission) bool { return first.covers(both) }) {
			continue
		}
		for _, first := range before[:i] {
			if _, overlap := first.intersect(both); overlap && first.allow {
				return nil, fmt.Errorf("cannot import this Consul permission. In Countersign a deny always wins, so "+
					"the deny of %s would override the earlier allow of %s. Change the two so that they do not overlap",
					deny, first)
			}
		}
		if both.partial() {
			return nil, fmt.Errorf("the earlier deny of %s would no longer cover paths such as %.200sx. Countersign "+
				"matches only whole path segments. To accept that, add --whole-segments",
				deny, both.path)
		}
		matches, err := both.matches()
		if err != nil {
			return nil, fmt.Errorf("cannot import this Consul permission, because it overlaps an earlier deny of %s, "+
				"and %w", deny, err)
		}
		denies = append(denies, matches...)
	}
	return denies, nil
}
